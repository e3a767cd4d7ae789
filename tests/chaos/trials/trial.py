"""One trial: damage files, make the damaged nodes answer, scrub, and wait until the cluster has repaired itself."""

from __future__ import annotations

import asyncio
import random
import shutil
import sqlite3
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from enum import StrEnum
from time import monotonic
from typing import TYPE_CHECKING

import bus_kv
from bus_kv.client.admin import why_not_settled
from bus_kv.errors import BusKVError
from bus_kv.local.nats_server import NatsServer
from bus_kv.protocol.status import AMNESIA_TROUBLE, DAMAGE_TROUBLE
from nodes.storage.log import LOG_NAME
from tests.chaos.damage import Harmed, damage_file, edit_row, flip_in_value
from tests.chaos.trials.model import FIXED_KEYS, KEYS, Findings, Model, Reading
from tests.support.cluster import Cluster, cluster_on, until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from bus_kv.client.client import Client

NODES = ("n1", "n2", "n3")
KNOBS = {
    "auto_balance": 0,
    "groups": 1,
    "cache_bytes": 64 << 10,
    "log_keep_bytes": 256 << 10,
    "flush_interval_ms": 1000,
    "checkpoint_interval_s": 4,
    "repair_pause_s": 0.001,
    "scrub_urgent_share": 1,
    "heartbeat_good_min": 1,
    "step_retry_ms": 100,
}
"""Reads go to the disk, a repair needs a snapshot, and nothing waits long."""
_RESTART_S = 0.2
_PROBLEMS_MAX = 5
_ROW_SPREAD = 100


class Kind(StrEnum):
    FILES = "files"
    BITS = "bits"
    CHANGED = "changed"
    DELETED = "deleted"


@dataclass
class Outcome:
    kind: Kind
    seed: int
    number: int
    harmed: list[Harmed] = field(default_factory=list)
    nodes: list[str] = field(default_factory=list)
    state: str = "stopped"
    role: str = "all"
    found_by: str = "harmless"
    wrong: int = 0
    lost: int = 0
    errors: int = 0
    """Failures that are not retriable, and tracebacks."""
    exits: int = 0
    is_healthy: bool = False
    seconds: float = 0.0
    """From the damage until the cluster was healthy and a scrub was clean."""
    problems: list[str] = field(default_factory=list)
    folder: str = ""


@dataclass(frozen=True, slots=True)
class Site:
    """A cluster with data, which serves for one trial after another."""

    cluster: Cluster
    db: Client
    """A client with the usual time limit. That of the model never gives up."""
    model: Model


@asynccontextmanager
async def filled_site(folder: Path, seed: int) -> AsyncIterator[Site]:
    async with (
        NatsServer(folder / "nats", sync_always=False) as server,
        cluster_on(server.url, folder, nodes=len(NODES), root="bkv", groups_at=(), fresh=False, **KNOBS) as cluster,
        cluster.client() as patient,
        bus_kv.connect(server.url) as db,
    ):
        model, rng = Model(patient), random.Random(seed)
        await model.fill(rng)

        async def are_logs_trimmed() -> bool:
            await model.change(rng)
            return all(_first_seq(cluster.data(node)) > len(KEYS) for node in NODES)

        await until(are_logs_trimmed)
        yield Site(cluster, db, model)


def _first_seq(directory: Path) -> int:
    with closing(sqlite3.connect(f"{(directory / LOG_NAME).as_uri()}?mode=ro", uri=True)) as log:
        return log.execute("SELECT min(last) FROM entries").fetchone()[0] or 0


class DamageTrial:
    def __init__(self, site: Site, outcome: Outcome) -> None:
        self._cluster, self._db, self._model, self._outcome = site.cluster, site.db, site.model, outcome
        self._random = random.Random(f"{outcome.seed}/{outcome.number}")
        self._findings = Findings()
        self._logs_read = {name: self._log_path(name).stat().st_size for name in ("c1", *NODES)}
        self._is_supervised = True
        self._step = "the writes before the damage"

    async def run(self, deadline_s: float) -> None:
        """Fill in the outcome. After one with problems, the site is of no further use."""
        outcome, findings = self._outcome, self._findings
        try:
            async with asyncio.timeout(deadline_s), asyncio.TaskGroup() as group:
                helpers = [group.create_task(self._model.keep_writing()), group.create_task(self._supervise())]
                await self._run()
                for task in helpers:
                    task.cancel()
        except TimeoutError:
            outcome.problems.append(
                f"after {deadline_s:.0f} s it still waits for {self._step}: {await self._reasons()}"
            )
        except ExceptionGroup as failures:
            outcome.problems.append(f"{self._step} failed: {failures.exceptions[0]!r}")
        findings.errors += [f"{name} has a traceback" for name in self._logs_read if "Traceback" in self._log(name)]
        others = [node for node in NODES if node not in outcome.nodes and self._has_reported(node)]
        outcome.problems += [f"false alarm: {node} says that it {DAMAGE_TROUBLE}" for node in others]
        outcome.problems += [*findings.wrong[:_PROBLEMS_MAX], *findings.errors[:_PROBLEMS_MAX]]
        outcome.wrong, outcome.errors = len(findings.wrong), len(findings.errors)

    async def _run(self) -> None:
        outcome = self._outcome
        await (self._damage_one() if outcome.kind is Kind.FILES else self._damage_all())
        began_s, is_running = monotonic(), outcome.state == "running"
        is_proven = await self._provoke("own work" if is_running else "start")
        if is_running and outcome.found_by == "harmless":
            # A running node never reads some of its bytes. Their damage would surface in a later trial.
            self._cluster.restart(*outcome.nodes)
            is_proven = await self._provoke("next start")
        while True:
            await self._until_healthy()
            if outcome.found_by != "harmless" or not is_proven:
                is_proven = False
                if not await self._scrub():
                    continue
            outcome.seconds = monotonic() - began_s
            if is_proven or all([await self._serves_all(node) for node in outcome.nodes]):
                break
            self._note("read")
        if outcome.found_by == "harmless" and any(AMNESIA_TROUBLE in self._log(node) for node in outcome.nodes):
            outcome.found_by = "amnesia"
        outcome.is_healthy = True

    # ---- damage ----

    async def _damage_one(self) -> None:
        outcome, rng = self._outcome, self._random
        outcome.state, outcome.role = rng.choice(["stopped", "killed", "running"]), rng.choice(["primary", "follower"])
        primary = await self._primary()
        node = primary if outcome.role == "primary" else rng.choice([node for node in NODES if node != primary])
        outcome.nodes = [node]
        await self._model.change(rng)
        async with self._stopped():
            outcome.harmed = [damage_file(self._cluster.data(node), rng)]

    async def _damage_all(self) -> None:
        """Damage a row in another third of the keys on each node. DuckDB refuses a whole block for one wrong bit."""
        outcome, rng, third = self._outcome, self._random, len(FIXED_KEYS) // len(NODES)
        outcome.nodes = rng.sample(NODES, len(NODES))
        await self._model.change(rng)
        async with self._stopped():
            for i, node in enumerate(outcome.nodes):
                key = FIXED_KEYS[i * third + third // 2 + rng.randint(-_ROW_SPREAD, _ROW_SPREAD)]
                directory, value = self._cluster.data(node), self._model.records[key].value or b""
                if outcome.kind is Kind.BITS:
                    outcome.harmed.append(flip_in_value(directory, value, rng))
                else:
                    outcome.harmed.append(edit_row(directory, key, deletes=outcome.kind is Kind.DELETED))

    @asynccontextmanager
    async def _stopped(self) -> AsyncIterator[None]:
        """Stop the nodes as the trial says. Then copy their files, because a repair deletes them."""
        cluster, nodes, state = self._cluster, self._outcome.nodes, self._outcome.state
        self._step, self._is_supervised = "the damage", False
        for path in [*cluster.folder.glob("data/*/damaged-*"), cluster.folder / "as-damaged"]:
            shutil.rmtree(path, ignore_errors=True)
        if state == "stopped":
            await asyncio.gather(*map(cluster.stop, nodes))
        elif state == "killed":
            cluster.kill(*nodes)
        yield
        for node in nodes:
            with suppress(shutil.Error):  # a running node deletes files
                shutil.copytree(cluster.data(node), cluster.folder / "as-damaged" / node)
            if state != "running":
                cluster.restart(node)
        self._is_supervised = True

    async def _supervise(self) -> None:
        """Restart the processes that exit, as systemd would."""
        while True:
            await asyncio.sleep(_RESTART_S)
            for name in self._cluster.exited() if self._is_supervised else ():
                self._outcome.exits += 1
                self._cluster.restart(name)

    # ---- finding it ----

    async def _provoke(self, first_step: str) -> bool:
        """Read from each damaged node, and scrub if that finds nothing. Return whether all was right."""
        is_proven, kind = True, self._outcome.kind
        for node in self._outcome.nodes:
            await self._lead(node, unless_damaged=True)
            self._note(first_step)
            has_resigned = kind is Kind.FILES and self._has_reported(node) and await self._primary() != node
            if kind is Kind.DELETED or has_resigned:  # only a comparison is promised to find a missing row
                is_proven = False
            else:
                is_proven &= (await self._read(has_exports=True)).is_complete and await self._primary() == node
            self._note("read")
        if self._outcome.found_by == "harmless":
            is_proven &= await self._scrub()
            self._note("scrub")
        return is_proven and not self._findings.wrong

    def _note(self, step: str) -> None:
        if self._outcome.found_by == "harmless" and any(map(self._has_reported, self._outcome.nodes)):
            self._outcome.found_by = step

    async def _lead(self, node: str, *, unless_damaged: bool = False) -> None:
        async def leads() -> bool:
            if unless_damaged and self._has_reported(node):
                return True
            (group,) = (await self._db.map()).groups
            if group.primary == node:
                # The map may still name the process that was killed. This write needs its successor.
                with suppress(BusKVError):
                    await self._db.delete("absent", consistency="all", timeout_s=1)
                    return await self._primary() == node
            elif node in group.members:
                with suppress(BusKVError):
                    await self._db.admin("transfer", {"shard": group.id, "to": node}, timeout_s=1)
            return False

        self._step = f"{node} to become the primary"
        await until(leads)

    async def _read(self, *, has_exports: bool = False) -> Reading:
        self._step = "the reads"
        reading = Reading(self._db, self._model, self._findings)
        await reading.run(self._random, has_exports=has_exports)
        return reading

    async def _scrub(self) -> bool:
        """Return whether a new scrub has found nothing."""
        self._step, is_begun, is_clean = "a scrub", False, False

        async def has_ended() -> bool:
            nonlocal is_begun, is_clean
            scrub, is_begun = (await self._db.scrub(begin=not is_begun)).scrub, True
            is_clean = not any(group.damaged or group.is_disputed for group in scrub.groups.values())
            return not scrub.is_running

        await until(has_ended)
        return is_clean

    # ---- the repair ----

    async def _until_healthy(self) -> None:
        async def is_healthy() -> bool:
            self._note("scrub")  # an outvoted node hears the verdict after the scrub has ended
            return not await self._reasons()

        self._step = "health"
        await until(is_healthy)

    async def _reasons(self) -> str:
        """Return why the cluster is not healthy, or ""."""
        try:
            reasons = [*(await self._db.health()).reasons, *why_not_settled(await self._db.map(), nodes=len(NODES))]
            repairs = (await self._db.scrub(begin=False)).repairs
        except BusKVError as error:
            return str(error)
        return "; ".join(reasons + [f"the repair of {id} is {r.step}" for id, r in repairs.items() if r.is_open])

    async def _serves_all(self, node: str) -> bool:
        await self._lead(node)
        reading = await self._read()
        self._outcome.lost = max(self._outcome.lost, len(reading.lost))
        return reading.is_complete and await self._primary() == node and not await self._reasons()

    async def _primary(self) -> str:
        return (await self._db.map()).groups[0].primary

    def _has_reported(self, node: str) -> bool:
        return f"this node {DAMAGE_TROUBLE}" in self._log(node)

    def _log(self, name: str) -> str:
        """Return the output of a process during this trial."""
        return self._log_path(name).read_bytes()[self._logs_read[name] :].decode(errors="replace")

    def _log_path(self, name: str) -> Path:
        return self._cluster.folder / f"{name}.log"
