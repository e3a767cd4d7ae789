"""One run: a safety phase under faults, then heal, a liveness phase, and the checkers."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from bus_kv.chaos.cycles import check_transactions
from bus_kv.chaos.history import Outcome
from bus_kv.protocol.shard_map import LogEnd
from nodes.replication.status import Status
from tests.simulator import checkers
from tests.simulator.cluster import Cluster
from tests.simulator.disaster import Disaster, for_disaster, without_waiting
from tests.simulator.faults import Faults
from tests.simulator.shape import draw_shape
from tests.simulator.spare import Spare
from tests.simulator.transactions import Transactions
from tests.simulator.workload import Call, Workload
from tests.simulator.world import MILLISECOND_NS, SECOND_NS, START_NS, Violation, World

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bus_kv.chaos.ledger import Ledger
    from bus_kv.core.machine import EntryRow
    from tests.simulator.checkers import Logged

CALM_NS = SECOND_NS // 2
"""How long clients go on when everything has healed."""
STABLE_NS = 2 * SECOND_NS
LIVENESS_NS = 120 * SECOND_NS


@dataclass(frozen=True, slots=True)
class Result:
    seed: int
    digest: str
    events: int
    calls: int
    acknowledged: int
    epochs: int
    """Epochs that were seen serving: how much the run had to go through."""
    shared: int
    """Messages and log transactions that served several shards at once."""
    splits: int
    """Shards that were split from another one, and served."""
    merges: int
    """Shards that were merged into another one."""
    forgot: bool
    """Whether the map's store forgot something."""
    recovered: int
    """Shards that an operator had to recover."""


def run(seed: int, trace: bool = False, has_disaster: bool = False) -> Result:
    """Raises Violation, with the seed in its message."""
    world = World(seed, trace)
    try:
        with without_waiting:
            return _run(world, has_disaster)
    except Exception as error:
        reason = str(error) if isinstance(error, Violation) else repr(error)
        replay = f"make sim SEED={seed}" + (" ARGS=--disaster" if has_disaster else "")
        raise Violation(f"seed {seed}: {reason}\n  replay: {replay}") from error


def _run(world: World, has_disaster: bool) -> Result:
    shape = for_disaster(draw_shape(world)) if has_disaster else draw_shape(world)
    cluster = Cluster(world, shape)
    faults = Faults(cluster)
    history: list[Call] = []
    cluster.start()
    workloads = [Workload(world, cluster, f"w{i}", 5, history) for i in range(shape.clients)]
    transactions = Transactions(cluster)
    clients: list[Workload | Transactions] = [*workloads, transactions]
    world.run_until(START_NS + SECOND_NS, done=lambda: cluster.is_serving)
    first = cluster.map().shards
    spare = Spare(cluster)
    spare.begin()
    faults.begin()
    world.run_until(world.now_ns + shape.safety_ns)
    disaster = Disaster(cluster, faults)
    if has_disaster:
        disaster.strike(clients, history)
        clients.append(Workload(world, cluster, "later", 5, history))
        disaster.recover()
        world.run_until(world.now_ns + 2 * shape.safety_ns)
    faults.heal()
    spare.has_ended = True
    world.run_until(world.now_ns + CALM_NS // shape.haste)
    for client in clients:
        client.stopped = True
    end_ns = world.now_ns + LIVENESS_NS
    world.run_until(end_ns, done=lambda: all(node.alive for node in cluster.nodes))
    world.run_until(end_ns, done=lambda: cluster.is_settled and not any(c.open for c in clients))
    if not cluster.is_settled:
        raise Violation(f"liveness: shards are not whole after healing: {cluster.map().public()}")
    epochs = cluster.epochs()
    world.run_until(world.now_ns + STABLE_NS // shape.haste)
    if cluster.epochs() != epochs:
        raise Violation("liveness: epochs change although nothing fails")
    everywhere = _check(cluster, clients, history)
    if has_disaster:
        disaster.check(everywhere)
    else:
        _check_transactions(cluster, transactions.ledger, everywhere)
    acknowledged = sum(c.outcome == "ok" and c.kind != "get" for c in history)
    return Result(
        world.seed, world.digest, world.events, len(history), acknowledged, len(cluster.active),
        cluster.shared, sum(shard.id not in first for shard in cluster.map().shards.values()),
        len(cluster.map().merged),
        cluster.store.has_forgotten, sum(shard.recovered > 0 for shard in cluster.map().shards.values()),
    )  # fmt: skip


def _check(
    cluster: Cluster, clients: Sequence[Workload | Transactions], history: list[Call]
) -> list[Logged]:
    """Returns the logs of all shards."""
    still_open = sum(c.open for c in clients)
    if still_open:
        raise Violation(f"liveness: {still_open} calls have no outcome")
    entries, everywhere = cluster.entries(), []
    for shard in cluster.map().shards.values():
        replica = cluster.replica(shard.primary, shard.id)
        if replica is None or replica.log.status is not Status.ACTIVE:
            raise Violation(f"liveness: shard {shard.id} is not served after healing")
        store = replica.store
        if (shard.start, shard.end) != (store.start, store.end):
            raise Violation(f"R11: {shard} has the keys of {(store.start, store.end)}")
        rows = cluster.log(LogEnd(shard.id, *replica.log.tail.base), entries)
        keys = checkers.Range(shard.start, shard.end)
        whole = checkers.read_log(rows, partial(cluster.log, entries=entries))
        log = [op for op in whole if keys.has(op.key)]
        own = [
            replace(call, key=cluster.token_of(call.key)) for call in history
            if cluster.shard_of(call.key) == shard.id
        ]  # fmt: skip
        checkers.find_elsewhere(log, own)
        checkers.check_durability(log, own)
        checkers.check_linearizable(log, own, checkers.ended_ns(rows, cluster.committed_ns))
        checkers.check_ages(own, {row.epoch for row in rows})
        checkers.check_expired(log, own, cluster.world.now_ns // MILLISECOND_NS)
        for member in shard.members:
            _check_member(cluster, member.node, shard.id, rows, whole)
        everywhere += log
    checkers.check_exactly_once(everywhere)
    checkers.check_judged_once(everywhere, history)
    checkers.check_order_of_calls(everywhere, history)
    checkers.check_atomic(everywhere, history)
    return everywhere


def _check_transactions(cluster: Cluster, ledger: Ledger, log: list[Logged]) -> None:
    """The last transaction reads what the log says."""
    records = {key: record[0] for key, record in checkers.replayed(log).items()}
    found = {key: records.get(cluster.token_of(key)) for key in ledger.keys}
    ledger.begin("the end", cluster.world.now_ns, found).outcome = Outcome.DONE
    wrong = check_transactions(ledger.history)
    if wrong:
        raise Violation(f"transactions: {wrong[0]}")


def _check_member(
    cluster: Cluster, node: str, shard: str, rows: list[EntryRow], log: list[Logged]
) -> None:
    """Log, state and memory of one member against the primary's log."""
    disk, copy = cluster.peers[node].disk, cluster.replica(node, shard)
    assert disk is not None
    assert copy is not None
    checkers.check_same(rows, disk.entries.get(shard, []), copy)
    state = disk.state.shard(shard)
    keys = checkers.Range(state.mark.start, state.mark.end)  # a split may not have come to the disk
    committed = [op for op in log if op.version[1] <= copy.log.commit_seq and keys.has(op.key)]
    checkers.check_state(committed, state, copy.log.whole_seq)
    checkers.check_table(committed, copy.store.table, state)
