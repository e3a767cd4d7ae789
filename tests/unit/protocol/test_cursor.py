"""The order of the cursors of a watch."""

import pytest

from bus_kv.protocol.watch import Cursor, Subrange


@pytest.mark.parametrize(
    ("left", "right", "identity", "has_reached"),
    [
        ((2, 5, 7), (1, 9, 4), 1, True),
        ((3, 1, 8), (1, 10, 4), 1, True),
        ((2, 6, 7), (1, 8, 4), 1, False),
        ((2, 5, 7), None, 1, False),
        ((2, 5, 7), (6, 1, 3), 1, False),  # from before the range was created again
        ((2, 5, 7), (1, 9, 4), 2, False),
    ],
)
def test_a_cursor_has_reached_another_if_every_subrange_has(left, right, identity: int, has_reached: bool) -> None:
    goal = Cursor(0, 1, [Subrange(b"a", b"m", (2, 5, 7)), Subrange(b"m", b"z", (1, 9, 4))])
    cursor = Cursor(
        0, identity, [Subrange(b"a", b"m", left), Subrange(b"m", b"p", (1, 9, 4)), Subrange(b"p", b"z", right)]
    )
    assert cursor.has_reached(goal) is has_reached
