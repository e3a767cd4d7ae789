"""The findings of `bus-kv doctor`."""

from contextlib import aclosing
from typing import Any

import pytest
from msgspec.structs import replace

from bus_kv.errors import Forbidden, ShardUnavailable
from bus_kv.protocol.admin_replies import ProcessRelease, StoreCheck, StoreServers, UpgradeStatus
from bus_kv.protocol.codec import unshaped
from bus_kv.protocol.status import NodeStats
from bus_kv.tools.cli import evidence
from bus_kv.tools.cli.doctor import _examine, _keyspaces, _moves, _nodes
from bus_kv.tools.cli.zone_checks import NodeContact
from tests.support.status import health_of, map_of, node_of, shard_of, stats_of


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


def store_with(*current: str) -> dict[str, Any]:
    return unshaped(StoreCheck(1, False, {}, servers=StoreServers(3, ["a", "b", "c"], "", "a", [*current])))


class ScriptedCluster:
    """A healthy cluster of n1 and n2, which first gives the scripted replies to each question."""

    def __init__(self, script: dict[str, list[Any]]) -> None:
        self._script = {question: iter(replies) for question, replies in script.items()}

    def _reply(self, question: str, healthy: object) -> Any:
        if isinstance(reply := next(self._script.get(question, iter([])), healthy), Exception):
            raise reply
        return reply

    async def map(self, cached: bool = False) -> Any:
        return self._reply("copy" if cached else "map", map_of(nodes=[node_of("n1"), node_of("n2")]))

    async def health(self) -> Any:
        return self._reply("health", health_of())

    async def stats(self) -> Any:
        nodes = [NodeStats(id, "up", None, None, None, 1, 0, None, None) for id in ("n1", "n2")]
        return self._reply("stats", stats_of(nodes=nodes))

    async def admin(self, verb: str, _fields: object) -> Any:
        releases = unshaped(UpgradeStatus(3, 3, [ProcessRelease("node", "n1", "up", "1", (2, 3))]))
        return self._reply(verb, store_with("b", "c") if verb == "check" else releases)

    async def contacts(self, _map: object) -> dict[str, NodeContact]:
        return dict.fromkeys(self._reply("contacts", ["n1", "n2"]), NodeContact("", 1, None))


MISSES_N2 = replace(health_of(), reasons=["node n2 does not answer"])


@pytest.mark.parametrize(
    ("script", "problems", "unknown"),
    [
        ({"map": [ShardUnavailable("no store")]}, "", ""),
        ({"stats": [TimeoutError()]}, "", "nodes keyspaces members damage scrub zones"),
        ({"check": [TimeoutError()]}, "coordinator", "map releases"),
        ({"check": [Forbidden("not you")]}, "", "coordinator map releases"),
        ({"check": [{"unreadable": 1}]}, "", "coordinator map releases"),
        ({"check": [store_with("b")] * 2}, "", ""),  # a replica lags for a moment
        ({"check": [store_with("b")] * 3}, "map", ""),
        ({"health": [MISSES_N2] * 2}, "", ""),  # a node is busy for a moment
        ({"health": [MISSES_N2] * 3}, "nodes", ""),
        ({"health": [MISSES_N2], "contacts": [["n1"]]}, "nodes", ""),
        ({"contacts": [[]]}, "", ""),  # this user cannot address single nodes
    ],
)
async def test_a_failure_affects_only_the_checks_that_need_the_answer(
    script: dict[str, list[Any]], problems: str, unknown: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(evidence, "RENEWAL_S", 0)
    monkeypatch.setattr(evidence, "contacts_of", ScriptedCluster.contacts)
    db: Any = ScriptedCluster(script)
    async with aclosing(evidence.Evidence(db)) as asked:
        findings = await _examine(asked)
    for result, checks in (("PROBLEM", problems), ("UNKNOWN", unknown)):
        assert [f.check for f in findings if f.result == result and f.advice] == checks.split()
