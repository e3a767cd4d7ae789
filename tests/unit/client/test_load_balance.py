"""Load balancing strategies, and the exclusion of silent nodes."""

from __future__ import annotations

from collections import Counter

import pytest

from bus_kv.protocol.shard_map import NodeState
from bus_kv.routing.peers import ANY, AVOID_NS, Peers
from bus_kv.routing.strategies import STRATEGIES, Candidate
from tests.support.maps import a_node

NODES = [a_node(f"n{i}") for i in range(1, 5)]
KEYS = [b"key %d" % i for i in range(10_000)]


def chosen_by(strategy: str, candidates: list[Candidate], times: int = 10_000) -> Counter[str]:
    choose = STRATEGIES[strategy]().choose
    return Counter(choose(candidates, key) for key in KEYS[:times])


@pytest.mark.parametrize("strategy", ["round_robin", "least_connections"])
def test_equal_nodes_have_equal_turns(strategy: str) -> None:
    candidates = [Candidate(node.id) for node in NODES]
    assert chosen_by(strategy, candidates, 400) == dict.fromkeys(["n1", "n2", "n3", "n4"], 100)


def test_turns_are_fair_while_the_candidates_differ() -> None:
    """This happens when groups have replicas on different nodes."""
    strategy, pairs = STRATEGIES["round_robin"](), [("n1", "n2"), ("n2", "n3"), ("n3", "n1")]
    turns = Counter(strategy.choose([*map(Candidate, pairs[i % 3])], b"") for i in range(300))
    assert turns == {"n1": 100, "n2": 100, "n3": 100}


def test_least_connections_prefers_the_node_with_the_fewest() -> None:
    candidates = [Candidate("n1", in_flight=3), Candidate("n2", in_flight=1), Candidate("n3", 9, 2)]
    assert chosen_by("least_connections", candidates, 10) == {"n2": 10}


def test_choices_follow_the_weights_and_are_interleaved() -> None:
    candidates = [Candidate("n1", 5), Candidate("n2", 2), Candidate("n3", 1)]
    turns = chosen_by("weighted_round_robin", candidates)
    for candidate in candidates:
        assert turns[candidate.id] / len(KEYS) == pytest.approx(candidate.weight / 8, rel=0.05)
    assert chosen_by("weighted_round_robin", candidates, 4)["n1"] < 4, "the heavy node must not take all early turns"


def test_a_node_that_joins_takes_its_share_of_the_keys_and_moves_no_others() -> None:
    choose = STRATEGIES["consistent_hash"]().choose
    before = {key: choose([Candidate(node.id) for node in NODES[:3]], key) for key in KEYS}
    after = {key: choose([Candidate(node.id) for node in NODES], key) for key in KEYS}
    moved = [key for key in KEYS if before[key] != after[key]]
    assert {after[key] for key in moved} == {"n4"}
    assert 0.7 / 4 < len(moved) / len(KEYS) < 1.3 / 4


def test_a_silent_node_is_skipped_until_a_probe_succeeds() -> None:
    peers = Peers()
    peers.use_strategy("round_robin")

    def turns(now_ns: int) -> list[str]:
        chosen: list[str] = []
        for _ in range(6):
            chosen += peers.assign(NODES[:3], [b""], now_ns)
            peers[chosen[-1]].on_chosen(now_ns)
        return sorted(chosen)

    peers["n1"].avoid(0)
    assert turns(AVOID_NS - 1) == ["n2"] * 3 + ["n3"] * 3
    assert sorted(peers.select(NODES[:3], b"", 3, AVOID_NS - 1)) == ["n2", "n3"]
    assert turns(AVOID_NS).count("n1") == 1
    peers["n1"].avoid_until_ns = 0
    assert turns(AVOID_NS + 1).count("n1") >= 2


def test_nats_chooses_if_there_is_no_candidate() -> None:
    peers = Peers()
    assert [*peers.assign(NODES, [b""], 0)] == [ANY]
    peers.use_strategy("least_connections")
    down = [a_node("n1", NodeState.DOWN), a_node("n2", NodeState.DOWN)]
    assert [*peers.assign(down, [b""], 0)] == [ANY]
    assert [*peers.assign([*down, NODES[2]], [b""], 0)] == ["n3"]
    assert sorted(peers.select([*down, *NODES[2:]], b"", 3, 0)) == ["n3", "n4"]
