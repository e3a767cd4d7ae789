"""One fault from a fresh cluster to a verdict: load, the fault by a seeded schedule, healing, checks."""

from __future__ import annotations

import asyncio
import json
import random
from bisect import bisect_left
from dataclasses import asdict, dataclass, field, replace
from itertools import pairwise
from math import inf
from time import monotonic_ns
from typing import TYPE_CHECKING, Any

import bus_kv
from bus_kv.chaos.checker import Verdict, check, check_linearizable
from bus_kv.chaos.cluster import FAILURES, WHOLE_DEADLINE_S, ChaosCluster, order, server_processes
from bus_kv.chaos.cycles import check_transactions
from bus_kv.chaos.history import Call, Evidence, Logged, Outcome
from bus_kv.chaos.load import PLAIN_CLIENTS, Load
from bus_kv.chaos.moves import SHARDS_MIN, move_calmly
from bus_kv.chaos.transactions import TransactionLoad
from bus_kv.client.changes import move
from bus_kv.local.cluster import ClusterError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence
    from pathlib import Path

    from bus_kv.chaos.cluster import Server
    from bus_kv.chaos.cycles import Transaction
    from bus_kv.chaos.faults import Fault
    from bus_kv.client.client import Client
    from bus_kv.local.map_events import SeenHandOver

PROGRESS_DEADLINE_S = 120.0
"""A share of the operations takes no longer, unless the cluster stands still."""
ACCEPTED_DEADLINE_S = 90.0
"""After this long without writes that are accepted a fault counts as a violation, though nothing is lost."""
_SHORT_SHARE = 0.3
"""The share of strikes that end before the cluster is sure to detect them, of faults that may be short."""
_SHORT_S_MAX = 1.5
_HOLD_S_MAX = 3.0
"""A fault lasts up to this much longer than writes need to be accepted again."""
_PERCENTILES = {"p50": 50, "p99": 99, "max": 100}
_LOG_PAGE_ROWS = 4000
_IS_HOT = "starts_with(key_text, 'hot/')"
"""Transactions have other keys, and a checker of their own."""
_COPY = (
    f"SELECT count_if({_IS_HOT}), sum(hash(epoch, seq, op, key, value, request_id)) FROM oplog "
    "WHERE outcome <> 'rolled_back'"
)
_HISTORIES = 8
"""Keys whose history is read, too."""


@dataclass(frozen=True, slots=True)
class Plan:
    operations: int
    times: int
    """How often each fault strikes."""
    keys: int
    shards: int
    seed: int
    knobs: Mapping[str, float]
    plain: int = PLAIN_CLIENTS
    """Clients that know nothing of shards."""
    transactions: bool = False
    """Whether there are transactions, too."""
    groups: int = 1


@dataclass(slots=True)
class Injection:
    """One strike; times are of the clock of the history."""

    targets: list[str]
    after_operations: int
    is_short: bool
    began_ns: int = 0
    struck_ns: int = 0
    """From here on the fault was there."""
    healed_ns: int = 0
    whole_ns: int = 0
    accepted_s: float | None = None
    """From the beginning until in every shard a write was acknowledged that was invoked during or after it."""
    standstill_s: float | None = None
    """The longest time without an acknowledged write, until all was whole again."""


@dataclass
class Report:
    fault: str
    calls: list[Call] = field(default_factory=list)
    injections: list[Injection] = field(default_factory=list)
    verdict: Verdict | None = None
    """None until it was judged: a run that was interrupted never is."""
    transactions: list[Transaction] = field(default_factory=list)
    hand_overs: dict[int, SeenHandOver] = field(default_factory=dict)

    def count(self, *outcomes: Outcome) -> int:
        return sum(call.outcome in outcomes for call in self.calls)

    @property
    def accepted_s(self) -> list[float]:
        """Ascending; of the strikes that lasted."""
        lasting = [i for i in self.injections if not i.is_short]
        return sorted(i.accepted_s for i in lasting if i.accepted_s is not None)

    def hand_over_waits(self) -> dict[str, dict[str, Any]]:
        """The longest write to the keys of each hand-over, and to other keys at the same time. A hand-over is calm if
        it overlaps with no strike. Plain clients pause after a refusal as they like, so they do not count."""
        writes = [
            (c.invoked_ns, c.returned_ns, c.key) for c in self.calls
            if c.is_write and c.level == "quorum" and c.number is None and c.returned_ns
        ]  # fmt: skip
        strikes = [(i.began_ns, i.whole_ns or inf) for i in self.injections]
        waits: dict[str, list[list[float]]] = {"calm": [], "disturbed": []}
        for seen in self.hand_overs.values():
            end_ns = seen.ended_ns or inf
            met = [
                (a, z, seen.has(key)) for a, z, key in writes if a < end_ns and z > seen.began_ns
            ]
            last_ns = max([end_ns, *(z for _, z, _ in met)])
            is_disturbed = any(a < last_ns and z > seen.began_ns for a, z in strikes)
            waits["disturbed" if is_disturbed else "calm"].append([
                _seconds(max([z - a for a, z, moves in met if moves is wanted], default=0))
                for wanted in (True, False)
            ])  # fmt: skip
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
                (i.standstill_s for i in self.injections if i.standstill_s is not None),
                default=None,
            ),
            "hand_overs": self.hand_over_waits(),
            "judged": self.verdict is not None,
            "lost": self.verdict.lost if self.verdict else None,
            "violations": self.verdict.violations if self.verdict else [],
            "injections": [asdict(injection) for injection in self.injections],
        }


def percentile(ascending: Sequence[float], percent: float) -> float | None:
    """By the nearest rank; None of nothing."""
    if not ascending:
        return None
    rank = -(-len(ascending) * percent // 100)
    return round(ascending[max(int(rank), 1) - 1], 3)


class Trial:
    """One fault in one cluster, whose data stay in `folder`; with `servers` these, not processes of its own."""

    def __init__(
        self, folder: Path, fault: Fault, plan: Plan, note: Callable[[str], None],
        servers: Sequence[Server] = (),
    ) -> None:  # fmt: skip
        shards = max(plan.shards, SHARDS_MIN if fault.moves_shards else 1)
        groups = max(plan.groups, fault.groups)
        knobs = {"groups": groups, **plan.knobs} if fault.groups else plan.knobs
        plan = replace(plan, keys=max(plan.keys, shards), shards=shards, groups=groups, knobs=knobs)
        self._folder, self._fault, self._plan, self._note = folder, fault, plan, note
        self._servers = servers or server_processes(folder, fault.servers)
        self._random = random.Random(f"{plan.seed}/{fault.name}")
        seed = f"{plan.seed}/{fault.name}"
        self._transactions = TransactionLoad(seed)
        beside = [self._transactions.run] if plan.transactions else []
        self._load = Load(plan.keys, plan.shards, seed, plan.plain, beside, plan.groups)
        history = self._transactions.ledger.history
        self.report = Report(fault.name, self._load.calls, transactions=history)
        """Also of a run that was cancelled: what was measured until then."""

    async def run(self) -> Verdict:
        """Raises ClusterError and the like when processes cannot be started; what happens later is in the report."""
        try:
            found = await self._find()
        finally:
            self._measure()
        # Not before all is closed: it takes long, and a connection that answers no pings meanwhile is dropped.
        verdict = self.report.verdict = self._judge(found)
        if not verdict.is_good:
            self._keep_history()
        return verdict

    async def _find(self) -> Evidence | str:
        """What the cluster says of itself in the end, or why it has not come so far."""
        cluster = ChaosCluster(
            self._folder, servers=self._servers, links=self._fault.links, nodes=self._fault.nodes,
            shards=self._plan.shards, groups=self._plan.groups, knobs=self._plan.knobs,
        )  # fmt: skip
        self.report.hand_overs = cluster.events.hand_overs
        async with cluster, bus_kv.connect(options=cluster.connection) as db:
            try:
                await cluster.wait_whole(db, WHOLE_DEADLINE_S)
                return await self._strike_and_ask(cluster, db)
            except FAILURES as error:
                return str(error) or type(error).__name__

    def _judge(self, found: Evidence | str) -> Verdict:
        """By the evidence, or, where the cluster has not come so far, by what its clients were told."""
        calls = self.report.calls
        if isinstance(found, str):
            return Verdict(violations=[f"stuck: {found}", *check_linearizable(calls)])
        verdict = check(calls, found)
        verdict.violations += check_transactions(self.report.transactions)
        return verdict

    async def _strike_and_ask(self, cluster: ChaosCluster, db: Client) -> Evidence:
        async with self._load.running(cluster.connection):
            for i in range(self._plan.times):
                await self._strike(cluster, db)
                self._note(f"  {self._fault.name} {i + 1}/{self._plan.times}: whole again")
            missing = self._plan.operations - len(self._load.calls)
            await self._until_more(max(missing, 1))
            await order(db, "config", {"auto_balance": False})
            await cluster.wait_whole(db, WHOLE_DEADLINE_S)
        if self._plan.transactions:
            await self._transactions.look_last(db)
        return await gather_evidence(db, self._load.keys, cluster.node_ids)

    async def _strike(self, cluster: ChaosCluster, db: Client) -> None:
        share = self._plan.operations // (self._plan.times + 1)
        injection = Injection([], self._random.randint(share // 2, share), self._is_short())
        hold_s = self._random.uniform(0.05, _SHORT_S_MAX if injection.is_short else _HOLD_S_MAX)
        await self._until_more(injection.after_operations)
        if self._fault.moves_shards:
            # Under full load a write waits for the CPU longer than for a hand-over.
            self._load.is_slow = True
            await move_calmly(db, self._random)
            self._load.is_slow = False
        injection.targets = await self._fault.choose(cluster, db, self._random)
        self.report.injections.append(injection)
        injection.began_ns = monotonic_ns()
        async with self._fault.act(cluster, injection.targets):
            injection.struck_ns = monotonic_ns()
            if self._fault.outlasted and not injection.is_short:
                await self._until_accepted(injection)
            await asyncio.sleep(hold_s)
        injection.healed_ns = monotonic_ns()
        await self._until_accepted(injection)
        self._load.is_slow = True
        await self._until_whole(cluster, db)
        self._load.is_slow = False
        injection.whole_ns = monotonic_ns()

    def _is_short(self) -> bool:
        """The first strike lasts, so that there is a time to report."""
        is_first = not self.report.injections
        return self._fault.may_be_short and not is_first and self._random.random() < _SHORT_SHARE

    async def _until_more(self, count: int) -> None:
        returned = self._load.until_more(count)
        await _within(PROGRESS_DEADLINE_S, returned, f"{count:,} calls did not return")

    async def _until_accepted(self, injection: Injection) -> None:
        late = f"after the fault befell {', '.join(injection.targets)} not every shard accepted a write"
        await _within(ACCEPTED_DEADLINE_S, self._load.until_accepted(injection.struck_ns), late)

    async def _until_whole(self, cluster: ChaosCluster, db: Client) -> None:
        """By the map, and by a write at ALL: the map does not show a fault before it is detected."""
        await cluster.wait_whole(db, WHOLE_DEADLINE_S)
        healed_ns = monotonic_ns()
        on_all = self._load.until_everywhere(healed_ns)
        await _within(WHOLE_DEADLINE_S, on_all, "no write at ALL was acknowledged after healing")
        served = self._load.until_all_served(healed_ns)
        await _within(WHOLE_DEADLINE_S, served, "a client was not served after healing")
        await cluster.wait_whole(db, WHOLE_DEADLINE_S)

    # ---- afterwards ----

    def _measure(self) -> None:
        accepted = [c for c in self.report.calls if c.is_acknowledged_write]
        returns = sorted(c.returned_ns for c in accepted if c.returned_ns is not None)
        for injection in self.report.injections:
            accepted_ns = self._load.accepted_ns(injection.struck_ns)
            if accepted_ns is not None:
                injection.accepted_s = _seconds(accepted_ns - injection.began_ns)
            end_ns = injection.whole_ns or max([injection.began_ns, *returns[-1:]])
            inside = returns[
                bisect_left(returns, injection.began_ns) : bisect_left(returns, end_ns)
            ]
            moments = [injection.began_ns, *inside, end_ns]
            injection.standstill_s = _seconds(max(b - a for a, b in pairwise(moments)))

    def _keep_history(self) -> None:
        with (self._folder / "history.jsonl").open("w") as file:
            for call in self.report.calls:
                file.write(json.dumps(call.to_json()) + "\n")
        with (self._folder / "transactions.txt").open("w") as file:
            file.writelines(f"{transaction}\n" for transaction in self.report.transactions)


async def _within(deadline_s: float, work: Awaitable[None], failure: str) -> None:
    """Raises ClusterError when the work takes longer."""
    try:
        async with asyncio.timeout(deadline_s):
            await work
    except TimeoutError:
        raise ClusterError(f"{failure} within {deadline_s:.0f} s") from None


def _seconds(duration_ns: int) -> float:
    return round(duration_ns / 1e9, 3)


async def gather_evidence(db: Client, keys: list[bytes], nodes: list[str]) -> Evidence:
    evidence = Evidence()
    for entry in await db.get_many(keys):
        evidence.final[entry.key] = (entry.version, entry.value)
    for key in keys[:_HISTORIES]:
        versions = [(past.version, past.value) async for past in db.history(key)]
        evidence.histories[key] = versions[::-1]
    # One node after the other serves all groups, so that a query reads its copy of each.
    for node in nodes:
        map = await db.map()
        used = {shard["group"] for shard in map["shards"]}
        groups = [group for group in map["groups"] if group["id"] in used]
        absent = [group for group in groups if node not in group["members"]]
        await asyncio.gather(*(move(db, g["id"], g["primary"], node) for g in absent))
        transfers = [{"shard": group["id"], "to": node} for group in groups]
        await asyncio.gather(*(order(db, "transfer", fields) for fields in transfers))
        evidence.copies[node] = tuple((await db.sql(_COPY)).rows[0])
    evidence.log = await _read_log(db)
    return evidence


async def _read_log(db: Client) -> list[Logged]:
    """All of the operation log that holds, in pages that fit into a message; one node serves all groups."""
    log: list[Logged] = []
    while True:
        after = log[-1].version if log else (0, 0)
        page = await db.sql(
            "SELECT epoch, seq, op, key, value, client, request_id FROM oplog "
            f"WHERE (epoch, seq) > {after} AND outcome <> 'rolled_back' AND {_IS_HOT} "
            f"ORDER BY epoch, seq LIMIT {_LOG_PAGE_ROWS}"
        )
        log += [Logged((row[0], row[1]), *row[2:]) for row in page.rows]
        if len(page.rows) < _LOG_PAGE_ROWS:
            return log
