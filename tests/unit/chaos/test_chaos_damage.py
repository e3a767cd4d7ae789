"""The damage that chaos does to files, what counts as a false alarm, and the table of the trials."""

from pathlib import Path
from random import Random

import pytest

from bus_kv.protocol.status import AMNESIA_TROUBLE, DISPUTE_REASON
from tests.chaos.cluster import false_alarms
from tests.chaos.damage import FILES, HARMS, Harmed, damage_file
from tests.chaos.trials.__main__ import table
from tests.chaos.trials.trial import Kind, Outcome


def test_each_damage_changes_exactly_the_file_that_it_names(tmp_path: Path):
    rng, harms = Random(1), set[str]()
    contents = {file.name: rng.randbytes(file.header_bytes + 3 * file.block_bytes) for file in FILES[:-1]}
    for _ in range(40):
        for name, data in contents.items():
            (tmp_path / name).write_bytes(data)
        harmed = damage_file(tmp_path, rng)
        assert [name for name, data in contents.items() if (tmp_path / name).read_bytes() != data] == [harmed.file]
        harms.add(harmed.harm)
    assert harms == {*HARMS}


@pytest.mark.parametrize(
    ("log", "report", "harmed", "count"),
    [
        ("", "node n1 is down", (), 0),
        ("this node is damaged: a block", "node n1 is damaged: a block", (), 2),
        ("this node is damaged: a block", "node n1 is damaged: a block", ("n1",), 0),
        ("", "node n1 is damaged: a block", ("n2",), 1),
        (f"this node {AMNESIA_TROUBLE}", "", (), 1),
        ("", f"group g1 {DISPUTE_REASON}", ("n1", "n2"), 1),
    ],
)
def test_a_report_that_no_fault_explains_is_a_false_alarm(log: str, report: str, harmed: tuple[str, ...], count: int):
    assert len(false_alarms({"n1": log, "n2": ""}, [report], harmed)) == count


def test_the_table_counts_the_bad_trials_too():
    harmed = [Harmed("log.note", "truncation", "")]
    good = Outcome(Kind.FILES, 1, 1, harmed, found_by="start", is_healthy=True, seconds=2)
    bad = Outcome(Kind.FILES, 1, 2, harmed, wrong=3, lost=1)
    assert "| log.note | 2 | 3 | 1 | 0 | 0 | 1 | start 1, harmless 1 | 2.0 (2.0) |" in table([good, bad])
