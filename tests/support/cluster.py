"""A cluster of real processes, and a plain NATS client that uses only the public wire format."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import secrets
import signal
import time
from collections import deque
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import cbor2
import nats
from nats.errors import NoRespondersError
from nats.errors import TimeoutError as NatsTimeoutError

import bus_kv
from bus_kv.client.admin import why_not_settled
from bus_kv.errors import BusKVError
from bus_kv.knobs import Knobs
from bus_kv.protocol.codec import shaped
from bus_kv.protocol.public_map import PublicMap
from tests.support.command import DEADLINE_S, REPOSITORY, Ran, run_module
from tests.support.fork import fork_module

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
    from multiprocessing.process import BaseProcess

    from nats.aio.client import Client as NatsClient

    from bus_kv.client.client import Client

KNOBS = {
    "disk_slow_ms": 60_000,
    "heartbeat_interval_s": 0.5,
    "hello_wait_ms": 50,
    "layout_wait_s": 0.2,
    "lease_s": 1,
    "refill_wait_s": 1,
    "step_retry_ms": 200,
    "split_load_s": 3600,
}
"""Settings of all test clusters: shorter timeouts. A busy machine causes no split and no slow disk."""
PATIENT = Knobs(client_timeout_s=DEADLINE_S)
"""Settings of a client whose timeout would fail the test."""
POLL_S, POLL_S_MAX = 0.02, 0.2
"""The pause between two polls grows with the wait, because each poll costs CPU time."""


@dataclass(frozen=True)
class Reply:
    """A reply with its raw body, its headers and its decoded fields."""

    body: bytes
    headers: Mapping[str, str]
    fields: dict[str, Any]

    @property
    def code(self) -> str | None:
        """The error code, or None on success."""
        return self.fields.get("code")

    @property
    def message(self) -> str:
        text: str = self.fields["message"]
        return text


def assert_failure(reply: Reply, code: str, status: int, *, retry: bool = False, says: str = "") -> None:
    """Assert that the body and both ADR-32 headers report this failure."""
    assert reply.code == code, reply.fields
    assert reply.fields["retry"] is retry
    assert says in reply.message
    assert reply.headers["Nats-Service-Error-Code"] == str(status)
    assert reply.headers["Nats-Service-Error"].startswith(code)


_numbers = itertools.count(1)


def unique(prefix: str) -> str:
    """Return a name that no other test uses."""
    return f"{prefix}-{next(_numbers)}"


_latest_replies: deque[str] = deque(maxlen=5)
"""The latest replies, shown when `until` times out."""
_timeout_s = ContextVar("timeout_s", default=DEADLINE_S)
"""Default timeout of a request. A timeout fails the test, so it is long, except where `until` asks again."""


async def until(condition: Callable[[], Awaitable[bool]]) -> None:
    """Poll until the condition holds. A request timeout or a retriable error counts as false."""
    began_s, token = time.monotonic(), _timeout_s.set(5.0)
    try:
        async with asyncio.timeout(DEADLINE_S):
            while True:
                try:
                    if await condition():
                        return
                except (NoRespondersError, NatsTimeoutError):
                    pass
                except BusKVError as error:
                    if not error.retriable:
                        raise
                await asyncio.sleep(min(POLL_S + (time.monotonic() - began_s) / 8, POLL_S_MAX))
    except TimeoutError:
        replies = "\n".join(_latest_replies)
        raise AssertionError(f"not true within {DEADLINE_S} s; latest replies:\n{replies}") from None
    finally:
        _timeout_s.reset(token)


def encode(fields: Mapping[str, Any], codec: str) -> bytes:
    """Encode a request in `json` or `cbor`, without using the codec under test."""
    if codec == "cbor":
        return cbor2.dumps(dict(fields))
    return json.dumps(fields, ensure_ascii=False).encode()


def decode(body: bytes) -> dict[str, Any]:
    """Decode a reply. Its first byte identifies the codec."""
    fields: dict[str, Any] = json.loads(body) if body[:1] == b"{" else cbor2.loads(body)
    return fields


async def flush(client: NatsClient) -> None:
    """Wait until the server has processed the client's publishes and subscriptions.

    One `client.flush()` is not enough, because nats-py's PING overtakes its queued commands.
    """
    await client.flush(int(DEADLINE_S))
    await client.flush(int(DEADLINE_S))


RETRY_S = 0.1


def _retriable_failure(fields: dict[str, Any]) -> dict[str, Any] | None:
    """Return the first retriable failure of the request or of one of its operations."""
    results = [fields, *fields.get("results", ())]
    return next((failure for failure in results if failure.get("retry") is True), None)


class Bus:
    """A plain NATS client."""

    def __init__(self, client: NatsClient, root: str) -> None:
        self.client, self.root = client, root

    @classmethod
    async def open(cls, url: str, root: str) -> Self:
        async def ignore(_: Exception) -> None:
            """Discard the errors that nats-py reports when a test kills the server."""

        client = await nats.connect(url, error_cb=ignore, max_reconnect_attempts=-1, reconnect_time_wait=0.1)
        return cls(client, root)

    async def ask_raw(self, subject: str, body: bytes, timeout_s: float | None = None) -> Reply:
        """Send bytes to a subject below the root. Raises nats' TimeoutError and NoRespondersError."""
        message = await self.client.request(f"{self.root}.{subject}", body, timeout_s or _timeout_s.get())
        reply = Reply(message.data, message.headers or {}, decode(message.data))
        _latest_replies.append(f"{subject} {body[:200]!r}: {str(reply.fields)[:2000]}")
        return reply

    async def ask(self, subject: str, *, codec: str = "json", timeout_s: float | None = None, **fields: Any) -> Reply:
        """Encode the fields, send them to a subject below the root, and return the reply."""
        return await self.ask_raw(subject, encode(fields, codec), timeout_s)

    async def final(self, subject: str, *, codec: str = "json", **fields: Any) -> Reply:
        """Send a request and return its final reply, which may be a failure.

        Retriable failures are retried as the contract prescribes, because a busy node can miss its deadline.
        """
        async with asyncio.timeout(DEADLINE_S):
            reply = await self.ask(subject, codec=codec, **fields)
            while failure := _retriable_failure(reply.fields):
                if "request_id" in failure:
                    fields["request_id"] = failure["request_id"]
                await asyncio.sleep(RETRY_S)
                reply = await self.ask(subject, codec=codec, **fields)
        return reply

    async def ok(self, subject: str, *, codec: str = "json", **fields: Any) -> dict[str, Any]:
        """Send a request whose final reply must be a success, and return its fields."""
        reply = await self.final(subject, codec=codec, **fields)
        assert reply.code is None, reply.fields
        return reply.fields

    async def close(self) -> None:
        await self.client.close()


class Cluster:
    """The processes under one root subject. Their logs and data are in `folder`. `close` kills them all."""

    def __init__(self, url: str, root: str, folder: Path, knobs: Mapping[str, float] | None = None) -> None:
        self.url, self.root, self.folder = url, root, folder
        self.bus: Bus
        self.fresh = False
        """Whether processes start in a new interpreter instead of a fork (see fork.py)."""
        self._knobs = {**KNOBS, **(knobs or {})}
        self._processes: dict[str, BaseProcess] = {}
        self._arguments: dict[str, list[str]] = {}
        self._logs_read: dict[str, int] = {}

    async def open(self) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        self.bus = await Bus.open(self.url, self.root)

    # ---- processes ----

    def start_coordinator(self, id: str = "c1", *options: str) -> None:
        self.spawn(id, "coordinator", "--id", id, *options)

    def start_node(self, id: str, *options: str, data: Path | None = None) -> None:
        self.spawn(id, "nodes", "--id", id, "--data", str(data or self.data(id)), *options)

    def spawn(self, name: str, module: str, *options: str) -> None:
        """Start a module, which a subcommand may follow, under `name`. The options override those of the cluster."""
        knobs = [f"--knob={knob}={value}" for knob, value in self._knobs.items()]
        common = [f"--nats={self.url}", f"--root={self.root}", *knobs]
        self._arguments[name] = [*module.split(), *common, *options]
        self._start(name)

    def _start(self, name: str) -> None:
        log_path = self._log_path(name)
        self._logs_read[name] = log_path.stat().st_size if log_path.exists() else 0
        self._processes[name] = fork_module(
            self._arguments[name], os.environ, REPOSITORY, log_path, log_path, fresh=self.fresh
        )

    def data(self, node: str) -> Path:
        """Return the node's default data directory."""
        return self.folder / "data" / node

    def _log_path(self, name: str) -> Path:
        return self.folder / f"{name}.log"

    def log(self, name: str) -> str:
        """Return the output of a process since its last start."""
        return self._log_path(name).read_bytes()[self._logs_read[name] :].decode()

    async def until_logged(self, name: str, text: str) -> None:
        """Wait for a log line. It can appear after the event is visible on the bus."""

        async def is_logged() -> bool:
            return text in self.log(name)

        await until(is_logged)

    def is_running(self, name: str) -> bool:
        return self._processes[name].is_alive()

    def has_handlers(self, name: str) -> bool:
        """Return whether the process has installed its SIGTERM handler."""
        status = Path(f"/proc/{self.pid(name)}/status").read_text()
        caught = next(line for line in status.splitlines() if line.startswith("SigCgt:"))
        return bool(int(caught.split()[1], 16) >> (signal.SIGTERM - 1) & 1)

    def pid(self, name: str) -> int:
        pid = self._processes[name].pid
        assert pid is not None
        return pid

    def exited(self) -> list[str]:
        return [name for name in self._processes if not self.is_running(name)]

    def kill(self, name: str) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self._signal(name, signal.SIGKILL)
        self._processes[name].join(DEADLINE_S)

    def _signal(self, name: str, number: signal.Signals) -> None:
        if self.is_running(name):
            with suppress(ProcessLookupError):
                os.kill(self.pid(name), number)

    async def lose(self, node: str) -> None:
        """Kill a node and wait until NATS has stopped routing requests to it."""
        self.kill(node)

        async def is_known() -> bool:
            try:
                await self.bus.client.request(f"{self.root}.node.{node}.inbox", timeout=0.2)
            except NoRespondersError:
                return True
            return False

        await until(is_known)

    def pause(self, name: str) -> None:
        self._signal(name, signal.SIGSTOP)

    def resume(self, name: str) -> None:
        self._signal(name, signal.SIGCONT)

    def restart(self, name: str) -> None:
        """Start a process again with the same arguments. Kill it first if it is running."""
        self.kill(name)
        self._start(name)

    def terminate(self, name: str) -> None:
        """Send SIGTERM without waiting."""
        self._signal(name, signal.SIGTERM)

    async def stop(self, name: str) -> tuple[int, str]:
        """Send SIGTERM. Return the exit code and the output."""
        self.terminate(name)
        return await self.wait_exit(name)

    async def wait_exit(self, name: str) -> tuple[int, str]:
        """Wait for a process to exit. Return its exit code and its output."""

        async def has_ended() -> bool:
            return not self.is_running(name)

        await until(has_ended)
        code = self._processes[name].exitcode
        assert code is not None
        return code, self.log(name)

    async def close(self) -> None:
        """Kill all processes, and assert that none has printed a traceback."""
        for name in self._processes:
            self._signal(name, signal.SIGKILL)
        for process in self._processes.values():
            process.join(DEADLINE_S)
        await self.bus.close()
        for name in self._processes:
            before, traceback, after = self._log_path(name).read_text().partition("Traceback")
            assert not traceback, f"the log of {name}: …{before[-500:]}{traceback}{after[:4000]}"

    # ---- cluster state ----

    async def wait_healthy(self, *nodes: str) -> None:
        """Wait until each of `nodes` (default: all running) has the current map and reports all shards as served."""
        wanted = set(nodes or [n for n in self._processes if self._is_node(n)])
        agreeing: set[str] = set()

        async def agree() -> bool:
            version = await self._map_version(wanted)
            while not wanted <= agreeing:
                health = (await self.bus.ask("health", timeout_s=1.0)).fields
                if not (version and health.get("serving") and health["map_version"] == version):
                    agreeing.discard(health.get("node", ""))
                    return False
                agreeing.add(health["node"])
            return True

        await until(agree)

    async def wait_formed(self) -> None:
        """Wait until the cluster is healthy and every group has as many members as it can have.

        A node that starts after the first layout joins in a new epoch. That uses up a seq, and the shard subjects
        briefly have no subscriber.
        """
        nodes = sum(self._is_node(name) for name in self._processes)

        async def have_joined() -> bool:
            return not why_not_settled(shaped(await self.bus.ok("map", codec="cbor"), PublicMap), nodes=nodes)

        await self.wait_healthy()
        await until(have_joined)
        await self.wait_healthy()

    def _is_node(self, name: str) -> bool:
        return self._arguments[name][0] == "nodes" and self.is_running(name)

    async def _map_version(self, wanted: set[str]) -> int:
        """Return the map version if all these nodes are up, and 0 otherwise."""
        map = (await self.bus.ask("map", timeout_s=1.0)).fields
        up = {node["id"] for node in map.get("nodes", ()) if node["state"] == "up"}
        return map["map_version"] if wanted <= up else 0

    async def primary(self, shard: str = "s1") -> str:
        return str((await self.shard(shard))["primary"])

    async def shard(self, shard: str = "s1") -> dict[str, Any]:
        """Return the shard's record in the public map."""
        map = await self.bus.ok("map")
        return next(s for s in map["shards"] if s["id"] == shard)

    async def until_members(self, *nodes: str, shard: str = "s1") -> None:
        """Wait until the shard is active with exactly these members and no learner."""

        async def are_members() -> bool:
            map = (await self.bus.ask("map", timeout_s=1.0)).fields
            states = [
                (s["state"], sorted(s["members"]), s["learners"]) for s in map.get("shards", ()) if s["id"] == shard
            ]
            return states == [("active", sorted(nodes), [])]

        await until(are_members)

    async def until_standby(self) -> None:
        """Wait until two coordinators reply to service discovery."""
        client, names = self.bus.client, set[str]()

        async def on_reply(message: Any) -> None:
            if message.data and (metadata := decode(message.data)["metadata"])["root"] == self.root:
                names.add(metadata["coordinator"])

        async def have_replied() -> bool:
            await client.publish("$SRV.PING.bus_kv-coordinator", reply=inbox.subject)
            return len(names) >= 2

        inbox = await client.subscribe(client.new_inbox(), cb=on_reply)
        await until(have_replied)
        await inbox.unsubscribe()

    async def until_health_is_ok(self) -> dict[str, Any]:
        """Return the first health report with status ok. On a busy machine a sound node can miss one heartbeat poll."""
        health: dict[str, Any] = {}

        async def is_ok() -> bool:
            nonlocal health
            health = await self.bus.ok("health")
            return bool(health["status"] == "ok")

        await until(is_ok)
        return health

    async def until_doctor_passes(self, *options: str) -> Ran:
        """Return the first run of `doctor` that finds no problem."""
        ran: Ran

        async def passes() -> bool:
            nonlocal ran
            ran = await self.command("doctor", *options)
            _latest_replies.append(ran.text)
            return ran.code == 0

        await until(passes)
        return ran

    # ---- requests ----

    def client(self) -> Client:
        """Return a Python client that retries for as long as a test waits. A busy machine can stall for 10 s."""
        return bus_kv.connect(self.url, root=self.root, knobs=PATIENT)

    async def command(self, *arguments: str, stdin: bytes = b"") -> Ran:
        """Run a `bus-kv` command against this cluster."""
        env = {"BUS_KV_NATS": self.url, "BUS_KV_ROOT": self.root}
        return await run_module("bus_kv", *arguments, env=env, stdin=stdin)

    async def admin(self, verb: str, **fields: Any) -> dict[str, Any]:
        """Send an admin request that must succeed, and return the fields of the reply."""
        reply = await self.bus.ask(f"admin.{verb}", timeout_s=max(_timeout_s.get(), 12), **fields)
        assert reply.code is None, reply.fields
        return reply.fields

    async def until_ok(self, subject: str, *, or_code: str = "", **fields: Any) -> Any:
        """Retry a request until it succeeds or fails with `or_code`. Return the fields of the reply."""
        reply: Reply

        async def is_done() -> bool:
            nonlocal reply
            reply = await self.bus.ask(subject, timeout_s=2.0, **fields)
            if reply.code is None and (failure := _retriable_failure(reply.fields)):
                if "request_id" in failure:  # the batch's other operations may have been applied
                    fields["request_id"] = failure["request_id"]
                return False
            is_final = reply.code in (None, or_code)
            assert is_final or reply.fields["retry"], reply.fields
            return is_final

        await until(is_done)
        return reply.fields


@asynccontextmanager
async def cluster_on(
    url: str,
    folder: Path,
    *,
    nodes: int = 1,
    root: str | None = None,
    groups_at: Sequence[str] = (),
    fresh: bool = False,
    **knobs: float,
) -> AsyncIterator[Cluster]:
    """Run a healthy cluster of nodes n1, n2, … and coordinator c1 under a unique root.

    With `nodes=0` no process is started. Each key of `groups_at` starts a shard in a separate group (s2 in g2, and
    so on), and automatic balancing is off. A single node acknowledges QUORUM alone.
    """
    if nodes == 1:
        knobs = {"min_copies": 1, **knobs}
    if groups_at:
        knobs = {"starts_empty": 1, "auto_balance": 0, **knobs}
    root = root or f"t{secrets.token_hex(4)}"
    # The layout waits for three nodes, so that n1 becomes the primary of s1.
    cluster = Cluster(url, root, folder, {"layout_wait_s": 0.2 if nodes < 3 else 10, **knobs})
    cluster.fresh = fresh
    await cluster.open()
    try:
        if nodes:
            cluster.start_coordinator()
            for i in range(nodes):
                cluster.start_node(f"n{i + 1}")
            await cluster.wait_formed()
        for i, (start, end) in enumerate(itertools.pairwise(["", *groups_at, None]), 1) if groups_at else ():
            bounds = {"start": start} | ({"end": end} if end else {})
            await cluster.admin("create_shard", shard=f"s{i}", group=f"g{i}", **bounds)
            await cluster.wait_healthy()
        yield cluster
    finally:
        await cluster.close()
