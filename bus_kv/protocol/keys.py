"""The keys that a scan or a watch is about: a range, and patterns with the wildcards of NATS (nodes/kv/DESIGN.md).

Dots divide a key or a pattern into *words*. NATS calls them tokens, but here a token is a key with its keyspace.
In a pattern, the word `*` stands for one word that is not empty, and the last word `>` for any rest that is not empty.
All other bytes stand for themselves.
"""

from __future__ import annotations

import base64
from functools import cached_property
from itertools import takewhile
from typing import NamedTuple

from bus_kv.errors import MalformedRequest
from bus_kv.knobs import KEY_BYTES_MAX, PATTERN_WORDS_MAX, PATTERNS_BYTES_MAX, PATTERNS_MAX
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.ranges import Ranges, keyspace_in, position_of, token_range

PATTERNS_FORMAT = 3
ONE_WORD, REST = b"*", b">"
SUBSTRING_BYTES_MAX = 16
"""The time to search for a substring can grow with its length."""


class PatternShape(NamedTuple):
    """The places of a pattern's wildcards.

    A key matches at most one pattern of each shape. So one lookup compares it with all patterns of that shape.
    """

    words: int
    stars: tuple[int, ...]
    has_rest: bool

    @classmethod
    def of(cls, pattern: bytes) -> PatternShape:
        words = pattern.split(b".")
        return cls(len(words), tuple([i for i, word in enumerate(words) if word == ONE_WORD]), words[-1] == REST)

    def pattern_for(self, key: bytes) -> bytes:
        """Return the pattern of this shape that the key matches, or b"" if there is none."""
        count, stars, has_rest = self
        words = key.split(b".", count - has_rest)
        if len(words) != count or not words[-1]:
            return b""
        for i in stars:
            if not words[i]:
                return b""
            words[i] = ONE_WORD
        if has_rest:
            words[-1] = REST
        return b".".join(words)


class KeySpan(NamedTuple):
    """The range [start, end) that contains the keys of one pattern, or those of a set without patterns."""

    start: bytes
    end: bytes | None
    prefix: bytes
    """The bytes with which all these keys begin."""
    starred: bytes = b""
    """The pattern, if it has a `*`. Otherwise all keys of the range belong to the set."""
    substring: bytes = b""
    """Bytes that all these keys have after the first `*`."""

    @property
    def is_one_key(self) -> bool:
        return self.end == self.start + b"\0"

    @classmethod
    def of(cls, pattern: bytes) -> KeySpan:
        words = pattern.split(b".")
        if ONE_WORD not in words:
            if words[-1] != REST:
                return cls(pattern, pattern + b"\0", pattern)
            return cls(pattern[:-1] + b"\0", prefix_end(pattern[:-1]), pattern[:-1])
        literals = [b""]  # the text before, between and after the wildcards
        for i, word in enumerate(words):
            literals[-1] += b"." * bool(i)
            if word in (ONE_WORD, REST):
                literals.append(b"")
            else:
                literals[-1] += word
        prefix, longest = literals[0], max(literals[1:], key=len)
        return cls(prefix, prefix_end(prefix), prefix, pattern, longest[-SUBSTRING_BYTES_MAX:])


class KeySet(tuple[bytes | None, ...]):
    """The keys in [start, end) that match one of the patterns, or all of them if there is no pattern.

    On the wire it is (start, end, *patterns). A node of format 2 knows only the pair, so it refuses patterns.
    """

    @classmethod
    def of(cls, start: bytes = b"", end: bytes | None = None, patterns: tuple[bytes, ...] = ()) -> KeySet:
        """The patterns must come from `parse_patterns`."""
        return cls((start, end, *patterns))

    @classmethod
    def from_wire(cls, value: object) -> KeySet:
        """Raises MalformedRequest."""
        items = shaped(value, list[bytes | None])
        start, end = shaped(items[:2], tuple[bytes, bytes | None])
        return cls.of(start, end, parse_patterns(items[2:] or None))

    @property
    def start(self) -> bytes:
        return self[0] or b""

    @property
    def end(self) -> bytes | None:
        return self[1]

    @cached_property
    def patterns(self) -> tuple[bytes, ...]:
        return (*filter(None, self[2:]),)

    @property
    def weight(self) -> int:
        """The number of polls that a watch of these keys counts as. A pattern costs about as much as a poll."""
        return len(self.patterns) or 1

    @cached_property
    def spans(self) -> list[KeySpan]:
        """Ranges that together contain the set. They may overlap."""
        start, end = self.start, self.end
        spans = [*map(KeySpan.of, self.patterns)] or [KeySpan(start, end, _common_prefix(start, end))]
        if self.patterns and (start or end is not None):
            spans = [span._replace(start=max(span.start, start), end=lower_end(span.end, end)) for span in spans]
        return [span for span in spans if span.end is None or span.start < span.end]

    @cached_property
    def has_stars(self) -> bool:
        """Whether a key within `spans` may still be outside the set."""
        return any(span.starred for span in self.spans)

    @cached_property
    def shapes(self) -> list[PatternShape]:
        """`has` takes one step for each of them."""
        return [*dict.fromkeys(map(PatternShape.of, self.patterns))]

    @cached_property
    def _patterns(self) -> frozenset[bytes]:
        return frozenset(self.patterns)

    def has(self, key: bytes) -> bool:
        start, end = self[0] or b"", self[1]
        if key < start or (end is not None and key >= end):
            return False
        for shape in self.shapes:
            if shape.pattern_for(key) in self._patterns:
                return True
        return not self.shapes

    def may_be_in(self, packed_keys: bytes) -> bool:
        """Return False if none of the keys that these bytes contain is in the set. It is much faster than `has`."""
        return any(s.prefix[-SUBSTRING_BYTES_MAX:] in packed_keys and s.substring in packed_keys for s in self.spans)

    def tokens(self, prefix: bytes) -> Ranges:
        """Return the ranges that contain the set in the keyspace with this prefix."""
        if keyspace_in(prefix)[1] == "range":
            return Ranges.of([token_range(prefix, span.start, span.end) for span in self.spans])
        if not all(span.is_one_key for span in self.spans):  # a range of keys has all hashes
            return Ranges(token_range(prefix))
        tokens = [prefix + position_of("hash", span.start) for span in self.spans]
        return Ranges.of([(token, token + b"\0") for token in tokens])


ALL_KEYS = KeySet.of()


def parse_patterns(match: object) -> tuple[bytes, ...]:
    """Parse the field `match`: one pattern, a list, or None. Order and repeats are dropped. Raises MalformedRequest."""
    if match is None:
        return ()
    items = match if isinstance(match, list) else [match]
    if not 0 < len(items) <= PATTERNS_MAX:
        raise MalformedRequest(f"match must have 1 to {PATTERNS_MAX} patterns, not {len(items)}")
    patterns = sorted({*map(_as_bytes, items)})
    if sum(map(len, patterns)) > PATTERNS_BYTES_MAX or max(map(len, patterns)) > KEY_BYTES_MAX:
        raise MalformedRequest(f"a pattern may have {KEY_BYTES_MAX} bytes, and all together {PATTERNS_BYTES_MAX}")
    for pattern in patterns:
        words = pattern.split(b".")
        if not all(words):
            problem = "has an empty token: end it with > to match a prefix, as in orders.>"
        elif REST in words[:-1]:
            problem = "has > before its end: use * for one token"
        elif len(words) > PATTERN_WORDS_MAX:
            problem = f"has more than {PATTERN_WORDS_MAX} tokens: end it earlier with >"
        else:
            continue
        raise MalformedRequest(f"the pattern {repr(pattern[:80])[1:]} {problem}")
    return (*patterns,)


def _as_bytes(pattern: object) -> bytes:
    try:
        match pattern:
            case bytes():
                return pattern
            case str():
                return pattern.encode()
            case {"b64": str(text)}:
                return base64.b64decode(text, validate=True)
    except ValueError:
        pass
    raise MalformedRequest('match must be a pattern or a list of them; a pattern is text, bytes or {"b64": text}')


def lower_end(*ends: bytes | None) -> bytes | None:
    return min((end for end in ends if end is not None), default=None)


def prefix_end(prefix: bytes) -> bytes | None:
    """Return the first key after all keys with this prefix, or None if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else None


def _common_prefix(start: bytes, end: bytes | None) -> bytes:
    """Return the bytes with which all keys of [start, end) begin."""
    if end in (start + b"\0", prefix_end(start)):
        return start
    last = end[:-1] + bytes([end[-1] - 1]) if end and end[-1] else end or b""  # no key is above its extensions
    return bytes([low for low, _ in takewhile(lambda pair: pair[0] == pair[1], zip(start, last, strict=False))])
