"""The findings of `bus-kv doctor`."""

from bus_kv.protocol.status import NodeStats
from bus_kv.tools.cli.doctor import _keyspaces, _moves, _nodes
from tests.support.status import map_of, shard_of, stats_of


def test_moving_shards_are_reported_as_ok() -> None:
    (finding,) = _moves(map_of(shards=[shard_of("s1"), shard_of("s2", taker="", to="g2")]))
    assert (finding.ok, finding.found) == (True, "moving to another group: s2")


def test_a_drained_node_is_reported_as_ok() -> None:
    nodes = [
        NodeStats("n1", "up", None, None, None, 1, 0, None, None),
        NodeStats("n2", "drained", None, None, None, 0, 0, None, None),
    ]
    finding = _nodes(stats_of(healthy_nodes=1, total_nodes=2, nodes=nodes))
    assert (finding.ok, finding.found) == (True, "1 of 2 are up, n2 is drained")


def test_a_keyspace_without_a_shard_is_a_problem_and_a_gap_is_a_note() -> None:
    ranges: dict[str, list[tuple[bytes, bytes | None]]] = {
        "whole": [(b"", b"m"), (b"m", None)],
        "empty": [],
        "head": [(b"a", None)],
        "middle": [(b"", b"f"), (b"m", None)],
        "tail": [(b"", b"m")],
    }
    shards = [shard_of("s", keyspace=k, start=s, end=e) for k, own in ranges.items() for s, e in own]
    findings = _keyspaces(map_of(keyspaces=ranges, shards=shards))
    assert [(f.ok, f.found.partition(": ")[2]) for f in findings] == [(False, "empty"), (True, "head, middle, tail")]
