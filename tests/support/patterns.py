"""Keys and patterns for property tests, the definition of a match, and a way to count work."""

from typing import Any

import pytest
from hypothesis import strategies as st

_WORDS = [b"a", b"a", b"b", b"ab", b"a*", b"a>", b"\xff", b"\0\n", b"\\xFF", b"'"]
"""DuckDB shows the byte 0xFF as the last word but one."""
DOTTED_KEYS = st.lists(st.sampled_from([*_WORDS, b"", b"*", b">"]), min_size=1, max_size=4).map(b".".join).filter(bool)
_BEGINNINGS = st.lists(st.sampled_from([*_WORDS, *[b"*"] * 6]), max_size=3)
_PATTERN = st.builds(lambda words, last: b".".join([*words, last]), _BEGINNINGS, st.sampled_from([b">", b"*", b"a"]))
PATTERN_LISTS = st.lists(_PATTERN, min_size=1, max_size=6)


def is_match(patterns: list[bytes], key: bytes) -> bool:
    return any(_matches(pattern, key) for pattern in patterns)


def _matches(pattern: bytes, key: bytes) -> bool:
    if pattern == b">":
        return bool(key)
    (wanted, more_wanted, later), (word, more, rest) = pattern.partition(b"."), key.partition(b".")
    is_same = bool(word) if wanted == b"*" else word == wanted
    return is_same and more == more_wanted and (not more or _matches(later, rest))


def count_calls(patch: pytest.MonkeyPatch, owner: type, method: str) -> list[None]:
    calls, honest = list[None](), getattr(owner, method)

    def counted(*arguments: Any) -> Any:
        calls.append(None)
        return honest(*arguments)

    patch.setattr(owner, method, counted)
    return calls
