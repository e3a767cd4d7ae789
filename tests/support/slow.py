"""A test of many seeds, steps or examples has a small case for `make test`, and the rest for `make test-all`."""

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis.strategies import SearchStrategy


def slow(*values: object, id: str | None = None) -> Any:
    """Return a case for `parametrize` that only `make test-all` runs."""
    return pytest.param(*values, id=id, marks=pytest.mark.slow)


SOME_OR_ALL = [pytest.param(any, id="some seeds"), slow(sum, id="all seeds")]
"""Cases that add up how often runs show a feature. `any` stops at the first run that shows it."""


def for_all(*strategies: SearchStrategy[Any], examples: int = 100) -> Callable[[Callable[..., None]], Any]:
    """Like hypothesis's `given`, for a test without fixtures. `make test` tries a fifth of the examples."""

    def decorate(check: Callable[..., None]) -> Any:
        @pytest.mark.parametrize("count", [examples // 5, slow(examples)])
        def test(count: int) -> None:
            settings(max_examples=count)(given(*strategies)(check))()

        return test

    return decorate
