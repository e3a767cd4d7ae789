"""The printable form of keys and values in the console (G4, G7)."""

import pytest
from hypothesis import strategies as st

from bus_kv.errors import MalformedRequest
from observability.console.text import escaped, shown_value, unescaped
from tests.support.slow import for_all

PIECES = [b"\\", b"x", b"41", b"\n", b"\r", b"\t", b"\xe2\x80", b"\xae", b"\xed\xa0\x80"]
DATA = st.binary() | st.text().map(str.encode) | st.lists(st.sampled_from(PIECES)).map(b"".join)


@for_all(DATA)
def test_a_key_is_printable_and_keeps_its_bytes(key: bytes) -> None:
    assert escaped(key).isprintable()
    assert unescaped(escaped(key)) == key


@for_all(DATA)
def test_a_value_keeps_its_bytes(value: bytes) -> None:
    text, is_escaped = shown_value(value)
    assert (unescaped(text) if is_escaped else text.encode()) == value
    # A browser would change a carriage return in an editor.
    assert text.replace("\n", "").replace("\t", "").isprintable()


def test_only_what_would_mislead_is_escaped() -> None:
    assert escaped("größe 鍵\\\u202e\x1b".encode() + b"\xff") == r"größe 鍵\\\xe2\x80\xae\x1b\xff"
    assert shown_value(b'{\n\t"a": "\\n"\n}') == ('{\n\t"a": "\\n"\n}', False)


@pytest.mark.parametrize("text", ["\\", r"a\n", r"\x4", r"\xzz", "\\\\\\"])
def test_a_wrong_escape_is_refused(text: str) -> None:
    with pytest.raises(MalformedRequest, match="backslash"):
        unescaped(text)
