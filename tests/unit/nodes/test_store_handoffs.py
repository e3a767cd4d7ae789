"""The recipient's state after a handoff between two stores on one node."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from bus_kv.core.disk import Flush
from bus_kv.errors import WrongShard
from bus_kv.protocol import batch as b
from bus_kv.protocol.batch import Batch
from bus_kv.protocol.ranges import NO_HANDOFF, NO_TOKENS, Handoff, Ranges, RangesChange
from bus_kv.protocol.requests import DeletePrefixRequest, ScanRequest
from nodes.kv.expiry import Expiry
from nodes.kv.request import Request
from nodes.kv.scan import PageReader
from nodes.kv.store import Recovered
from nodes.replica import delete_prefix_batch, delete_prefix_result
from tests.simulation.simulator.state import Group
from tests.support.maps import PREFIX, WHOLE
from tests.support.slow import slow
from tests.support.store import Alone
from tests.support.trio import calling

A, M, Z = PREFIX + b"a", PREFIX + b"m", PREFIX + b"z"
LOWER, UPPER = Ranges([WHOLE[0], M]), Ranges([M, WHOLE[1]])


class Side(Alone):
    """A primary whose disk answers at once."""

    def __init__(self, recovered: Recovered, detached: Group) -> None:
        super().__init__(recovered=recovered)
        self.disk, self._detached, self.learns_keys = Group(), detached, False

    def work(self) -> None:
        for _ in range(1000):
            self.commit()
            self.store.end_turn(self.learns_keys)
            if not self.asked:
                return
            query, on_done = self.asked.pop(0)
            is_flush = isinstance(query, Flush)
            on_done(self.disk.apply(query, self._detached) if is_flush else self.disk.answer(query).result)
        raise AssertionError("the store keeps asking")

    def do(self, batch: Batch, handed: int | None = None) -> Any:
        replies: list[Any] = []
        request = Request(batch, batch.encode(), 1, 2**62, calling(replies.append), last_handoff=handed)
        self.store.execute(request, lambda reply, _: replies.append(reply))
        self.work()
        return replies[0]

    def page(self, request: ScanRequest) -> Any:
        pages: list[Any] = []
        PageReader(self.store, lambda: 0).scan(request, pages.append)
        self.work()
        return pages[0]

    def erase(self, ranges: Ranges, handed: int | None = None) -> Any:
        """Send a delete_prefix for the group's keys, always with the same request id."""
        page = self.page(ScanRequest("default", None, start=ranges[0], end=ranges[1]))
        request = DeletePrefixRequest("default", None, start=WHOLE[0], end=WHOLE[1], request_id=("c", 9))
        before, reply = self.log.last, self.do(delete_prefix_batch(request, page), handed)
        return delete_prefix_result(request, reply, bool(page["items"]), self.log.last != before)


@pytest.fixture
def sides() -> tuple[Side, Side]:
    recovered, detached = Recovered(), Group()
    donor, recipient = Side(recovered, detached), Side(recovered, detached)
    donor.store.change_ranges(RangesChange(1, NO_TOKENS, WHOLE, NO_HANDOFF))
    donor.work()
    return donor, recipient


def move(donor: Side, recipient: Side, ranges: Ranges) -> None:
    number = recipient.log.epoch = max(donor.log.epoch, recipient.log.epoch) + 1
    handed = Handoff(number, "donor", "recipient", ranges, donor.log.epoch)
    donor.store.change_ranges(RangesChange(number, ranges, NO_TOKENS, handed))
    donor.work()
    recipient.store.change_ranges(RangesChange(number, NO_TOKENS, ranges, handed))
    recipient.commit()
    recipient.store.flusher.hurry()
    recipient.work()


@pytest.mark.parametrize("seed", [*range(4), *map(slow, range(4, 20))])
def test_ranges_move_back_and_forth_while_the_index_catches_up(sides: tuple[Side, Side], seed: int) -> None:
    random, data, owners = Random(seed), dict[bytes, bytes](), {LOWER: 0, UPPER: 0}
    for step in range(300):
        ranges = random.choice([LOWER, UPPER])
        side, other = sides[owners[ranges]], sides[1 - owners[ranges]]
        key, side.learns_keys = ranges[0] + b"%d" % random.randrange(6), random.random() < 0.2
        match random.choice(["put", "put", "delete", "scan", "move"]):
            case "put":
                data[key] = b"%d" % step
                side.put(key, data[key])
            case "delete":
                data.pop(key, None)
                side.do(Batch(bytes([b.DELETE]), [key]))
            case "scan":
                page = side.page(ScanRequest("default", None, start=ranges[0], end=ranges[1]))
                found = [(item["key"], item["value"]) for item in page["items"]]
                assert found == sorted([item for item in data.items() if ranges.has(item[0])])
            case "move":
                move(side, other, ranges)
                owners[ranges] ^= 1
        assert sides[owners[ranges]].get(key) == data.get(key)
        assert sum([each.store.table.keys for each in sides]) == len(data)


def test_a_repeat_gets_its_first_result_from_the_recipient(sides: tuple[Side, Side]) -> None:
    donor, recipient = sides
    first = donor.put(Z, b"old", 1).versions()
    move(donor, recipient, UPPER)
    recipient.put(Z, b"new", 2)
    assert (recipient.put(Z, b"old", 1).versions(), recipient.get(Z)) == (first, b"new")
    assert isinstance(donor.put(Z, b"old", 1), WrongShard)


def test_expired_records_stay_expired_if_the_recipients_time_lags(sides: tuple[Side, Side]) -> None:
    donor, recipient = sides
    donor.put(Z, b"1", ttls_ms={0: 100})
    donor.log.clock_ms += 100
    move(donor, recipient, UPPER)
    recipient.put(M, b"1", ttls_ms={0: 50})
    assert (recipient.get(Z), recipient.get(M)) == (None, b"1")


def test_the_recipient_logs_the_expire_of_a_gained_record(sides: tuple[Side, Side]) -> None:
    donor, recipient = sides
    expiry = Expiry(recipient.store)
    expiry.expire()
    donor.put(Z, b"1", ttls_ms={0: 100})
    move(donor, recipient, UPPER)
    recipient.log.clock_ms += 100
    for _ in range(2):
        expiry.expire()
        recipient.work()
    assert recipient.store.table.keys == 0


def test_a_delete_prefix_evaluated_by_two_groups_reports_its_deletions(sides: tuple[Side, Side]) -> None:
    first, second = sides
    first.put(Z, b"1")
    move(first, second, UPPER)
    assert (first.erase(LOWER)["deleted"], second.erase(UPPER)["deleted"]) == (0, 1)
    move(second, first, UPPER)
    assert first.erase(WHOLE)["deleted"] == 1


def test_a_delete_prefix_leaves_gained_keys_to_the_next_request(sides: tuple[Side, Side]) -> None:
    donor, recipient = sides
    assert donor.erase(WHOLE)["deleted"] == 0
    donor.put(Z, b"written later")
    move(donor, recipient, UPPER)
    assert (recipient.erase(UPPER).get("skipped"), recipient.get(Z)) == (True, b"written later")


def test_a_repeat_that_had_deleted_keys_also_reports_the_gained_ones(sides: tuple[Side, Side]) -> None:
    """Otherwise its caller would take the first result for the end, and the gained key would survive."""
    first, second = sides
    for key in (A, Z):
        first.put(key, b"1")
    move(first, second, UPPER)
    assert "skipped" not in first.erase(LOWER)
    move(second, first, UPPER)
    repeat = first.erase(WHOLE)
    assert (repeat["deleted"], repeat.get("skipped"), first.get(Z)) == (1, True, b"1")


def test_a_delete_prefix_with_a_map_from_before_the_move_is_refused(sides: tuple[Side, Side]) -> None:
    donor, recipient = sides
    donor.put(A, b"1")
    move(donor, recipient, UPPER)
    assert isinstance(donor.erase(LOWER, handed=1), WrongShard)
    assert donor.erase(LOWER, handed=2)["deleted"] == 1
