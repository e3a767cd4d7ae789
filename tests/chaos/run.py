"""One trial: start a cluster, run the load, inject a fault on a seeded schedule, heal, and check the history."""

from __future__ import annotations

import asyncio
import json
import random
from bisect import bisect_left
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass, field, replace
from itertools import pairwise
from math import inf
from time import monotonic_ns
from typing import TYPE_CHECKING, Any

import bus_kv
from bus_kv.client.admin import move
from bus_kv.knobs import Knobs
from tests.chaos.checker import Verdict, check_evidence, check_history, check_without_log
from tests.chaos.cluster import FAILURES, ChaosCluster, in_time, order, server_processes
from tests.chaos.cycles import check_transactions
from tests.chaos.faults import SHARDS_MIN, move_calmly
from tests.chaos.history import Call, Evidence, Logged, Outcome
from tests.chaos.load import PLAIN_CLIENTS, Load
from tests.chaos.readers import Readers
from tests.chaos.transactions import TransactionLoad

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from bus_kv.client.client import Client
    from tests.chaos.cluster import Server
    from tests.chaos.cycles import Transaction
    from tests.chaos.disks import Disks
    from tests.chaos.faults import Fault
    from tests.chaos.map_events import SeenHandoff

PROGRESS_CALLS, PROGRESS_DEADLINE_S = 5000, 120.0
"""Between two strikes, this many calls must return in this time. So a longer run needs no faster machine."""
ACCEPTED_DEADLINE_S = 90.0
"""Time without an accepted write that counts as a violation."""
_PATIENT = Knobs(client_timeout_s=ACCEPTED_DEADLINE_S)
"""Settings of the client that directs the trial and gathers the evidence. Its timeout is a violation too."""
_SHORT_SHARE = 0.3
"""Fraction of short strikes, for faults with `may_be_short`."""
_SHORT_S_MAX = 1.5
_HOLD_S_MAX = 3.0
"""Maximum time that a fault continues after writes are accepted again."""
_PERCENTILES = {"p50": 50, "p99": 99, "max": 100}
_IS_HOT = "starts_with(key_text, 'hot/')"
"""Filter that excludes the keys of transactions, which cycles.py checks."""
_CHECKSUM_SQL = (
    f"SELECT count_if({_IS_HOT}), sum(hash(epoch, seq, op, key, value, request_id)) FROM oplog "
    "WHERE outcome <> 'rolled_back'"
)
_HISTORIES = 8
"""Number of keys whose history is compared with the log."""


@dataclass(frozen=True, slots=True)
class Plan:
    operations: int
    times: int
    """Number of strikes per fault."""
    keys: int
    shards: int
    seed: int
    knobs: Mapping[str, float]
    plain: int = PLAIN_CLIENTS
    """Number of clients that use plain NATS requests."""
    transactions: bool = False
    groups: int = 1
    light: bool = False
    """Whether the load is light from each strike until the recovery, and transactions are rare."""
    readers: bool = False
    """Whether a watch and backups run beside the load."""


@dataclass(slots=True)
class Injection:
    """One strike of a fault. Times use the clock of the history."""

    targets: list[str]
    after_operations: int
    is_short: bool
    began_ns: int = 0
    struck_ns: int = 0
    """Time at which the fault was in effect."""
    healed_ns: int = 0
    whole_ns: int = 0
    accepted_s: float | None = None
    """Time from `began_ns` until every shard had acknowledged a new write."""
    standstill_s: float | None = None
    """Longest gap between acknowledged writes until the cluster had recovered."""


@dataclass
class Report:
    fault: str
    calls: list[Call] = field(default_factory=list)
    injections: list[Injection] = field(default_factory=list)
    verdict: Verdict | None = None
    """The result of the checks; None if the run was interrupted."""
    transactions: list[Transaction] = field(default_factory=list)
    handoffs: dict[int, SeenHandoff] = field(default_factory=dict)
    disks: Disks | None = None
    readers: Readers | None = None
    scrubs: int = 0

    def count(self, *outcomes: Outcome) -> int:
        return sum(call.outcome in outcomes for call in self.calls)

    @property
    def accepted_s(self) -> list[float]:
        """The sorted recovery times of the strikes that were not short."""
        lasting = [i for i in self.injections if not i.is_short]
        return sorted(i.accepted_s for i in lasting if i.accepted_s is not None)

    def handoff_waits(self) -> dict[str, dict[str, Any]]:
        """Summarize the slowest write during each handoff, for the moved keys and for all others.

        A handoff is calm if it overlaps no strike. Plain clients are excluded because they pause at random.
        """
        writes = [
            (c.invoked_ns, c.returned_ns, c.key)
            for c in self.calls
            if c.is_write and c.level == "quorum" and c.number is None and c.returned_ns
        ]
        strikes = [(i.began_ns, i.whole_ns or inf) for i in self.injections]
        waits: dict[str, list[list[float]]] = {"calm": [], "disturbed": []}
        for seen in self.handoffs.values():
            end_ns = seen.ended_ns or inf
            met = [(a, z, seen.has(key)) for a, z, key in writes if a < end_ns and z > seen.began_ns]
            last_ns = max([end_ns, *(z for _, z, _ in met)])
            is_disturbed = any(a < last_ns and z > seen.began_ns for a, z in strikes)
            waits["disturbed" if is_disturbed else "calm"].append(
                [
                    _seconds(max([z - a for a, z, moves in met if moves is wanted], default=0))
                    for wanted in (True, False)
                ]
            )
        return {
            name: {
                "count": len(pairs),
                "wait_s_p50": percentile(sorted(own for own, _ in pairs), 50),
                "wait_s_max": max((own for own, _ in pairs), default=None),
                "others_s_max": max((others for _, others in pairs), default=None),
            }
            for name, pairs in waits.items()
        }

    def to_json(self) -> dict[str, Any]:
        return {
            "fault": self.fault,
            "operations": len(self.calls),
            "acknowledged": self.count(Outcome.DONE),
            "unmet": self.count(Outcome.UNMET),
            "refused": self.count(Outcome.REFUSED),
            "indefinite": self.count(Outcome.UNKNOWN),
            "transactions": sum(t.outcome is Outcome.DONE for t in self.transactions),
            "accepted_s": {n: percentile(self.accepted_s, p) for n, p in _PERCENTILES.items()},
            "standstill_s_max": max(
                (i.standstill_s for i in self.injections if i.standstill_s is not None), default=None
            ),
            "disks_counted": self.disks.counted if self.disks else 0,
            "watched": len(self.readers.watched) if self.readers else 0,
            "backups": len(self.readers.backups) if self.readers else 0,
            "scrubs": self.scrubs,
            "handoffs": self.handoff_waits(),
            "judged": self.verdict is not None,
            "lost": self.verdict.lost if self.verdict else None,
            "violations": self.verdict.violations if self.verdict else [],
            "injections": [asdict(injection) for injection in self.injections],
        }


def percentile(ascending: Sequence[float], percent: float) -> float | None:
    """Return the nearest-rank percentile, or None for an empty sequence."""
    if not ascending:
        return None
    rank = -(-len(ascending) * percent // 100)
    return round(ascending[max(int(rank), 1) - 1], 3)


class Trial:
    """One fault in one cluster, with its data in `folder`. Without `servers` it starts its own nats-servers."""

    def __init__(
        self, folder: Path, fault: Fault, plan: Plan, note: Callable[[str], None], servers: Sequence[Server] = ()
    ) -> None:
        shards = max(plan.shards, SHARDS_MIN if fault.moves_shards else 1)
        groups = max(plan.groups, fault.groups)
        knobs = {"groups": groups, **plan.knobs} if fault.groups else plan.knobs
        plan = replace(plan, keys=max(plan.keys, shards), shards=shards, groups=groups, knobs=knobs)
        self._folder, self._fault, self._plan, self._note = folder, fault, plan, note
        self._servers = servers or server_processes(folder, fault.servers)
        seed = f"{plan.seed}/{fault.name}"
        self._random = random.Random(seed)
        self._transactions = TransactionLoad(seed, plan.light)
        extra = [self._transactions.run] if plan.transactions else []
        self._load = Load(plan.keys, plan.shards, seed, plan.plain, extra, plan.groups, plan.light)
        self._false_alarms: list[str] = []
        history = self._transactions.ledger.history
        readers = Readers(folder / "backups") if plan.readers else None
        self.report = Report(fault.name, self._load.calls, transactions=history, readers=readers)
        """The measurements so far. They remain valid if the run is cancelled."""

    async def run(self) -> Verdict:
        """Run the trial. A failure to start the cluster raises; later failures are violations."""
        try:
            found = await self._run_cluster()
        finally:
            self._measure()
        # Check only after all connections are closed: the check blocks the loop, and NATS drops a silent client.
        if isinstance(found, str):
            verdict = Verdict(0, [f"stuck: {found}", *check_without_log(self.report.calls)])
        else:
            verdict = check_history(self.report.calls, found.log)
            verdict.violations += check_evidence(found, self.report.calls)
            verdict.violations += check_transactions(self.report.transactions)
            verdict.violations += self.report.readers.check(found.log, self.report.calls) if self.report.readers else []
        verdict.violations += self.report.disks.violations if self.report.disks else []
        verdict.violations += self._false_alarms
        self.report.verdict = verdict
        if not verdict.is_good:
            self._save_history()
        return verdict

    async def _run_cluster(self) -> Evidence | str:
        """Return the evidence from the healed cluster, or the reason why it did not heal."""
        cluster = ChaosCluster(
            self._folder,
            servers=self._servers,
            links=self._fault.links,
            fuse=self._fault.fuse,
            nodes=self._fault.nodes,
            shards=self._plan.shards,
            groups=self._plan.groups,
            knobs=self._plan.knobs,
            seed=f"{self._plan.seed}/{self._fault.name}",
        )
        self.report.handoffs = cluster.events.handoffs
        self.report.disks, self._load.on_reply = cluster.disks, cluster.disks.check
        async with cluster, bus_kv.connect(options=cluster.connection, knobs=_PATIENT) as db, AsyncExitStack() as stack:
            watchers = [asyncio.create_task(watch(db)) for watch in (cluster.watch_health, cluster.keep_scrubbing)]
            try:
                await cluster.wait_whole(db)
                if readers := self.report.readers:
                    await stack.enter_async_context(readers.running(cluster.connection))
                evidence = await self._run_load(cluster, db)
                if readers:
                    await readers.until_current(len(evidence.log))
                return evidence
            except FAILURES as error:
                return str(error) or type(error).__name__
            finally:
                self._false_alarms, self.report.scrubs = cluster.false_alarms(), cluster.scrubs
                for watcher in watchers:
                    while not watcher.done():  # `wait_for` of Python 3.11 can swallow a cancellation
                        watcher.cancel()
                        await asyncio.wait([watcher], timeout=1)

    async def _run_load(self, cluster: ChaosCluster, db: Client) -> Evidence:
        async with self._load.running(cluster.connection, cluster.node_ids if self._fault.strands_primary else ()):
            for i in range(self._plan.times):
                await self._strike(cluster, db)
                self._note(f"  {self._fault.name} {i + 1}/{self._plan.times}: recovered")
            missing = self._plan.operations - len(self._load.calls)
            await self._until_more(max(missing, 1))
            self._load.is_slow = self._plan.light
            await order(db, "config", {"auto_balance": False})
            await cluster.wait_whole(db)
        if self._plan.transactions:
            await self._transactions.read_all(db, timeout_s=ACCEPTED_DEADLINE_S)
        return await gather_evidence(cluster, db, self._load.keys)

    async def _strike(self, cluster: ChaosCluster, db: Client) -> None:
        share = self._plan.operations // (self._plan.times + 1)
        injection = Injection([], self._random.randint(share // 2, share), self._is_short())
        hold_s = self._random.uniform(0.05, _SHORT_S_MAX if injection.is_short else _HOLD_S_MAX)
        await self._until_more(injection.after_operations)
        if self._fault.moves_shards:
            # Under full load, waiting for the CPU would delay a write more than the handoff does.
            self._load.is_slow = True
            await move_calmly(db, self._random)
            self._load.is_slow = False
        injection.targets = await self._fault.choose(cluster, db, self._random)
        self.report.injections.append(injection)
        self._load.is_slow = self._plan.light
        injection.began_ns = monotonic_ns()
        async with self._fault.act(cluster, injection.targets):
            injection.struck_ns = monotonic_ns()
            if self._fault.is_tolerated and not injection.is_short:
                await self._until_accepted(injection)
            await asyncio.sleep(hold_s)
        injection.healed_ns = monotonic_ns()
        await self._until_accepted(injection)
        self._load.is_slow = True
        await self._until_whole(cluster, db)
        self._load.is_slow = False
        injection.whole_ns = monotonic_ns()

    def _is_short(self) -> bool:
        """Decide whether the next strike is short. The first never is, so that there is a recovery time to report."""
        is_first = not self.report.injections
        return self._fault.may_be_short and not is_first and self._random.random() < _SHORT_SHARE

    async def _until_more(self, count: int) -> None:
        for done in range(0, count, PROGRESS_CALLS):
            calls = min(count - done, PROGRESS_CALLS)
            async with in_time(f"{calls:,} calls did not return", PROGRESS_DEADLINE_S):
                await self._load.until_more(calls)

    async def _until_accepted(self, injection: Injection) -> None:
        failure = f"after the fault hit {', '.join(injection.targets)}, some shard accepted no write"
        async with in_time(failure, ACCEPTED_DEADLINE_S):
            await self._load.until_accepted(injection.struck_ns)

    async def _until_whole(self, cluster: ChaosCluster, db: Client) -> None:
        """Wait for full recovery. The map shows only detected faults, so also wait for a write at ALL."""
        await cluster.wait_whole(db)
        healed_ns = monotonic_ns()
        async with in_time("after healing, no write at ALL was acknowledged"):
            await self._load.until_everywhere(healed_ns)
        async with in_time("after healing, a client was not served"):
            await self._load.until_all_served(healed_ns)
        await cluster.wait_whole(db)

    # ---- results ----

    def _measure(self) -> None:
        accepted = [c for c in self.report.calls if c.is_acknowledged_write]
        returns = sorted(c.returned_ns for c in accepted if c.returned_ns is not None)
        for injection in self.report.injections:
            accepted_ns = self._load.accepted_ns(injection.struck_ns)
            if accepted_ns is not None:
                injection.accepted_s = _seconds(accepted_ns - injection.began_ns)
            end_ns = injection.whole_ns or max([injection.began_ns, *returns[-1:]])
            inside = returns[bisect_left(returns, injection.began_ns) : bisect_left(returns, end_ns)]
            moments = [injection.began_ns, *inside, end_ns]
            injection.standstill_s = _seconds(max(b - a for a, b in pairwise(moments)))

    def _save_history(self) -> None:
        with (self._folder / "history.jsonl").open("w") as file:
            for call in self.report.calls:
                file.write(json.dumps(call.to_json()) + "\n")
        with (self._folder / "transactions.txt").open("w") as file:
            file.writelines(f"{transaction}\n" for transaction in self.report.transactions)


def _seconds(duration_ns: int) -> float:
    return round(duration_ns / 1e9, 3)


async def gather_evidence(cluster: ChaosCluster, db: Client, keys: list[bytes]) -> Evidence:
    evidence = Evidence()
    for entry in await db.get_many(keys):
        evidence.final[entry.key] = (entry.version, entry.value)
    for key in keys[:_HISTORIES]:
        versions = [(past.version, past.value) async for past in db.history(key)]
        evidence.histories[key] = versions[::-1]
    # SQL reads from primaries. Make each node in turn the primary of all groups to read its replicas.
    for node in cluster.node_ids:
        try:
            await _make_primary(db, node)
        except FAILURES:
            # On a busy machine the node may miss heartbeats and lose a replica in the meantime.
            await cluster.wait_whole(db)
            await _make_primary(db, node)
        evidence.replicas[node] = tuple((await db.sql(_CHECKSUM_SQL)).rows[0])
    evidence.log = await _read_log(db)
    return evidence


async def _make_primary(db: Client, node: str) -> None:
    map = await db.map()
    used = {shard.group for shard in map.shards}
    groups = [group for group in map.groups if group.id in used]
    absent = [group for group in groups if node not in group.members]
    await asyncio.gather(*(move(db, g.id, g.primary, node) for g in absent))
    await asyncio.gather(*(order(db, "transfer", {"shard": g.id, "to": node}) for g in groups))


async def _read_log(db: Client) -> list[Logged]:
    """Read the operation log without rolled-back writes."""
    found = await db.sql(
        "SELECT epoch, seq, op, key, value, client, request_id FROM oplog "
        f"WHERE outcome <> 'rolled_back' AND {_IS_HOT} ORDER BY epoch, seq"
    )
    return [
        Logged((epoch, seq), kind, key, value, client, (id, key) if id else None)
        for epoch, seq, kind, key, value, client, id in found.rows
    ]
