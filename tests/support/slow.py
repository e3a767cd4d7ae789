"""A test of many seeds, steps or examples has a small case for `make test`, and the rest for `make test-all`."""

from typing import Any

import pytest


def slow(*values: object, id: str | None = None) -> Any:
    """Return a case for `parametrize` that only `make test-all` runs."""
    return pytest.param(*values, id=id, marks=pytest.mark.slow)


SOME_OR_ALL = [pytest.param(any, id="some seeds"), slow(sum, id="all seeds")]
"""Cases that add up how often runs show a feature. `any` stops at the first run that shows it."""
