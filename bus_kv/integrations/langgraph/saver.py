"""The checkpointer. Its keys are described in ../DESIGN.md, "Checkpoints"."""

from __future__ import annotations

import asyncio
import builtins
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias
from urllib.parse import unquote

import msgspec
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    get_checkpoint_id,
    get_serializable_checkpoint_metadata,
)
from langgraph.checkpoint.serde.base import SerializerProtocol
from msgspec import msgpack

import bus_kv
from bus_kv.integrations.langgraph.records import RecordSlot, remove_dead_uploads
from bus_kv.integrations.location import PAGE_KEYS, Keys, Location, escaped, in_pages

Serialized: TypeAlias = tuple[str, bytes]
Work: TypeAlias = Callable[[Keys], Awaitable[None]]

HEADS, DATA, PARTS = "h", "d", "p"
STATE, WRITES = "s", "w/"
_HEADS_AT_ONCE, _CHECKPOINTS_AT_ONCE = 256, 8
_COPIED_BYTES_MAX = 2 << 20
_ATTEMPTS_MAX, _PAUSE_S = 20, 0.01


class CheckpointHead(msgspec.Struct, array_like=True):
    """What lists and prunes need to know of a checkpoint, without its state."""

    parent: str | None
    metadata: Serialized
    channels: list[str]
    """Those that have a value in the state."""


class TaskWrites(msgspec.Struct, array_like=True):
    """All pending writes of one task. LangGraph takes a task with any write for finished, so they are one record."""

    path: str
    writes: dict[int, tuple[str, Serialized]]
    """Index -> channel and value. Errors and interrupts have negative indexes."""


class CheckpointAddress(NamedTuple):
    thread: str
    namespace: str
    id: str

    @staticmethod
    def of(config: RunnableConfig) -> CheckpointAddress:
        values = config["configurable"]
        return CheckpointAddress(
            str(values["thread_id"]), values.get("checkpoint_ns") or "", get_checkpoint_id(config) or ""
        )

    def config(self) -> RunnableConfig:
        return {"configurable": {"thread_id": self.thread, "checkpoint_ns": self.namespace, "checkpoint_id": self.id}}


@dataclass(frozen=True, slots=True)
class StoredCheckpoint:
    address: CheckpointAddress
    head: CheckpointHead
    state: bytes
    tasks: dict[str, bytes]


class BusKVSaver(BaseCheckpointSaver[int]):
    """A checkpointer for blocking and asyncio graphs. Any thread, event loop or forked child may use it.

    For `url` and `options`, see docs/how-to/frameworks.md. The keyspace needs the policy "range". A checkpoint, and
    the writes of a task, are each stored whole or not at all, whatever their size. Failures raise a BusKVError.
    Deleting, pruning and copying are not atomic: repeat them after a failure.
    """

    def __init__(self, url: str | None = None, *, serde: SerializerProtocol | None = None, **options: Any) -> None:
        super().__init__(serde=serde)
        self.location = Location(url, options, prefix="langgraph/", is_ordered=True)
        self._threads, self._uploads = f"{self.location.prefix}threads/", f"{self.location.prefix}uploads/"

    # ---- LangGraph's interface. States are encoded and decoded in the caller's thread. ----

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        self.location.run(self._putting(config, checkpoint, metadata))
        return CheckpointAddress.of(config)._replace(id=checkpoint["id"]).config()

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        await self.location.arun(self._putting(config, checkpoint, metadata))
        return CheckpointAddress.of(config)._replace(id=checkpoint["id"]).config()

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        self.location.run(self._putting_writes(config, writes, task_id, task_path))

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        await self.location.arun(self._putting_writes(config, writes, task_id, task_path))

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return next(self.list(CheckpointAddress.of(config).config(), limit=1), None)

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        found = [one async for one in self.alist(CheckpointAddress.of(config).config(), limit=1)]
        return found[0] if found else None

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        """Yield the checkpoints of a thread, newest first. Without `config`, do so for each thread."""
        take = self._listing(config, filter, before, limit)
        while page := self.location.run(take):
            yield from map(self._decode, page)

    async def alist(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:
        take = self._listing(config, filter, before, limit)
        while page := await self.location.arun(take):
            for stored in page:
                yield self._decode(stored)

    def delete_thread(self, thread_id: str) -> None:
        self.prune([thread_id], strategy="delete")

    async def adelete_thread(self, thread_id: str) -> None:
        await self.aprune([thread_id], strategy="delete")

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """With "keep_latest", keep each namespace's latest checkpoint, and the ancestors that a DeltaChannel needs."""
        self.location.run(lambda kv: self._prune(kv, thread_ids, strategy))

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        await self.location.arun(lambda kv: self._prune(kv, thread_ids, strategy))

    def delete_for_runs(self, run_ids: Sequence[str]) -> None:
        """Delete the checkpoints of these runs. This reads the metadata of all threads."""
        self.location.run(lambda kv: self._delete_runs(kv, run_ids))

    async def adelete_for_runs(self, run_ids: Sequence[str]) -> None:
        await self.location.arun(lambda kv: self._delete_runs(kv, run_ids))

    def copy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        """Copy all checkpoints of a thread that is not running."""
        self.location.run(lambda kv: self._copy(kv, source_thread_id, target_thread_id))

    async def acopy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        await self.location.arun(lambda kv: self._copy(kv, source_thread_id, target_thread_id))

    # ---- keys ----

    def _path(self, *labels: object) -> str:
        return self._threads + "".join(f"{escaped(label)}/" for label in labels)

    def _folder(self, kind: str, address: CheckpointAddress) -> str:
        return self._path(address.thread, kind, address.namespace, address.id)

    def _head_key(self, address: CheckpointAddress) -> str:
        return self._folder(HEADS, address)[:-1]  # without the slash, keys are in the order of their ids

    def _slot(self, kv: Keys, address: CheckpointAddress, name: str) -> RecordSlot:
        return RecordSlot(kv, self._folder(DATA, address) + name, self._folder(PARTS, address), self._uploads)

    def _parse(self, key: str) -> tuple[str, CheckpointAddress]:
        thread, kind, namespace, id, *_ = map(unquote, key.removeprefix(self._threads).split("/"))
        return kind, CheckpointAddress(thread, namespace, id)

    # ---- writing ----

    def _putting(self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata) -> Work:
        parent = CheckpointAddress.of(config)
        address = parent._replace(id=checkpoint["id"])
        described = self.serde.dumps_typed(get_serializable_checkpoint_metadata(config, metadata))
        head = msgpack.encode(CheckpointHead(parent.id or None, described, [*checkpoint["channel_values"]]))
        state = msgpack.encode(self.serde.dumps_typed(checkpoint))
        return lambda kv: self._update(self._slot(kv, address, STATE), lambda _: state, {self._head_key(address): head})

    def _putting_writes(self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task: str, path: str) -> Work:
        address = CheckpointAddress.of(config)
        new = {WRITES_IDX_MAP.get(name, i): (name, self.serde.dumps_typed(v)) for i, (name, v) in enumerate(writes)}

        def merge(stored: bytes | None) -> bytes:
            """An ordinary write keeps its first value. An error or an interrupt is replaced."""
            old = msgpack.decode(stored, type=TaskWrites) if stored else TaskWrites(path, {})
            kept = {index: write for index, write in old.writes.items() if index >= 0 or index not in new}
            return msgpack.encode(TaskWrites(old.path or path, new | kept))

        return lambda kv: self._update(self._slot(kv, address, WRITES + escaped(task)), merge, {})

    async def _update(
        self, slot: RecordSlot, change: Callable[[bytes | None], bytes], others: dict[str, bytes]
    ) -> None:
        entry, stored = None, None  # most records are new, so the first attempt reads nothing
        for attempt in range(_ATTEMPTS_MAX):
            with suppress(bus_kv.Conflict):
                await slot.write(change(stored), entry, self.location.value_bytes_max, others)
                return
            await asyncio.sleep(random.uniform(0, attempt * _PAUSE_S))
            entry, stored = await slot.read()
        raise bus_kv.Conflict(f"{slot.key} keeps changing: run a thread in one worker at a time")

    # ---- reading ----

    def _listing(
        self,
        config: RunnableConfig | None,
        filter: dict[str, Any] | None,
        before: RunnableConfig | None,
        limit: int | None,
    ) -> Callable[[Keys], Awaitable[builtins.list[StoredCheckpoint]]]:
        """Return a function that returns the next checkpoints, and none at the end."""
        pages: AsyncIterator[builtins.list[StoredCheckpoint]] | None = None

        async def checkpoints(kv: Keys) -> AsyncIterator[builtins.list[StoredCheckpoint]]:
            left, page_size = limit, min(limit or _HEADS_AT_ONCE, _HEADS_AT_ONCE)
            heads = self._heads(
                kv, config, get_checkpoint_id(before) if before else None, _HEADS_AT_ONCE if filter else page_size
            )
            wanted = (one async for one in heads if not filter or _has_all(self._metadata(one[1]), filter))
            async for page in in_pages(wanted, min(page_size, _CHECKPOINTS_AT_ONCE)):
                # A checkpoint without a state is being deleted.
                loaded = await asyncio.gather(*[self._load(kv, *one) for one in page])
                if found := [one for one in loaded if one is not None][:left]:
                    yield found
                if left is not None and (left := left - len(found)) <= 0:
                    return

        async def take(kv: Keys) -> builtins.list[StoredCheckpoint]:
            nonlocal pages
            pages = pages or checkpoints(kv)
            return await anext(pages, []) if limit is None or limit > 0 else []

        return take

    async def _heads(
        self, kv: Keys, config: RunnableConfig | None, before: str | None = None, page_size: int = _HEADS_AT_ONCE
    ) -> AsyncIterator[tuple[CheckpointAddress, CheckpointHead]]:
        """Yield the heads that `config` selects, newest first within a thread."""
        values = (config or {}).get("configurable", {})
        id, thread, namespace = values.get("checkpoint_id"), values.get("thread_id"), values.get("checkpoint_ns")
        entries: AsyncIterator[bus_kv.Entry]
        if thread is not None and namespace is not None and not id:
            start = self._path(thread, HEADS, namespace)
            end = start.encode() + (escaped(before).encode() if before else b"\xff")
            entries = kv.scan(start, end, reverse=True, page_size=page_size)
        else:
            addresses = self._addresses(kv, thread, namespace, id)
            chosen = (a async for a in addresses if a.id == (id or a.id) and (not before or a.id < before))
            pages = in_pages((self._head_key(address) async for address in chosen), page_size)
            entries = (entry async for keys in pages for entry in await kv.get_many(keys))
        async for entry in entries:
            if entry.value is not None:
                yield self._parse(entry.key.decode())[1], msgpack.decode(entry.value, type=CheckpointHead)

    async def _addresses(
        self, kv: Keys, thread: object = None, namespace: str | None = None, id: str | None = None
    ) -> AsyncIterator[CheckpointAddress]:
        """Yield the checkpoints of a thread or of all, newest first within a thread. Only keys are read."""
        if thread is not None and namespace is not None and id:
            yield CheckpointAddress(str(thread), namespace, id)
            return
        prefix = self._path() if thread is None else self._path(thread, HEADS)
        of_thread: builtins.list[CheckpointAddress] = []
        async for entry in kv.scan(prefix=prefix, keys_only=True):
            kind, address = self._parse(entry.key.decode())
            if kind != HEADS or namespace not in (None, address.namespace):
                continue
            if of_thread and of_thread[0].thread != address.thread:
                for one in _newest_first(of_thread):
                    yield one
                of_thread = []
            of_thread.append(address)
        for one in _newest_first(of_thread):
            yield one

    async def _load(self, kv: Keys, address: CheckpointAddress, head: CheckpointHead) -> StoredCheckpoint | None:
        folder, records = self._folder(DATA, address), dict[str, bytes]()
        async for entry in kv.scan(prefix=folder):
            name = entry.key.decode().removeprefix(folder)
            if (record := (await self._slot(kv, address, name).read(entry))[1]) is not None:
                records[name] = record
        state = records.pop(STATE, None)
        tasks = {unquote(name.removeprefix(WRITES)): record for name, record in records.items()}
        return None if state is None else StoredCheckpoint(address, head, state, tasks)

    def _decode(self, stored: StoredCheckpoint) -> CheckpointTuple:
        tasks = {id: msgpack.decode(record, type=TaskWrites) for id, record in stored.tasks.items()}
        writes = [
            (id, channel, self.serde.loads_typed(value))
            for id in sorted(tasks, key=lambda id: (tasks[id].path, id))  # LangGraph's `writes_sort_key`
            for _, (channel, value) in sorted(tasks[id].writes.items())
        ]
        state = self.serde.loads_typed(msgpack.decode(stored.state, type=Serialized))
        parent = stored.address._replace(id=stored.head.parent).config() if stored.head.parent else None
        return CheckpointTuple(stored.address.config(), state, self._metadata(stored.head), parent, writes)

    def _metadata(self, head: CheckpointHead) -> Any:
        return self.serde.loads_typed(head.metadata)

    # ---- deleting and copying ----

    async def _prune(self, kv: Keys, threads: Sequence[str], strategy: str) -> None:
        if isinstance(threads, str):
            raise TypeError("pass a list of thread ids, not one id")
        if strategy not in ("keep_latest", "delete"):
            raise ValueError(f'the strategy must be "keep_latest" or "delete", not {strategy!r}')
        await remove_dead_uploads(kv, self._uploads)
        for thread in threads:
            if strategy == "delete":
                for kind in (DATA, PARTS, HEADS):
                    await kv.delete_prefix(self._path(thread, kind))
                continue
            addresses = [address async for address in self._addresses(kv, thread)]
            unneeded = {*addresses}
            for latest in {address.namespace: address for address in reversed(addresses)}.values():
                unneeded -= await self._needed_by(kv, latest)
            await self._delete(kv, thread, unneeded)

    async def _needed_by(self, kv: Keys, address: CheckpointAddress) -> set[CheckpointAddress]:
        """Return a checkpoint, and its ancestors back to the last whole value of each DeltaChannel."""
        needed, channels = set[CheckpointAddress](), None
        while address not in needed and (stored := (await kv.get(self._head_key(address))).value):
            needed.add(address)
            head = msgpack.decode(stored, type=CheckpointHead)
            if channels is None:
                channels = {*self._metadata(head).get("counters_since_delta_snapshot", ())}
            channels -= {*head.channels}
            if not (channels and head.parent):
                break
            address = address._replace(id=head.parent)
        return needed

    async def _delete_runs(self, kv: Keys, runs: Sequence[str]) -> None:
        if isinstance(runs, str):
            raise TypeError("pass a list of run ids, not one id")
        wanted, by_thread = {*map(str, runs)}, dict[str, set[CheckpointAddress]]()
        if wanted:
            async for address, head in self._heads(kv, None):
                if (run := self._metadata(head).get("run_id")) is not None and str(run) in wanted:
                    by_thread.setdefault(address.thread, set()).add(address)
        for thread, addresses in by_thread.items():
            await self._delete(kv, thread, addresses)

    async def _delete(self, kv: Keys, thread: str, addresses: Collection[CheckpointAddress]) -> None:
        """Delete the states first, which hides the checkpoints, and the heads last, so that a repeat finds the rest."""
        for kind in (DATA, PARTS, HEADS) if addresses else ():
            entries = kv.scan(prefix=self._path(thread, kind), keys_only=True)
            async for keys in in_pages(e.key async for e in entries if self._parse(e.key.decode())[1] in addresses):
                await kv.delete_many(keys)

    async def _copy(self, kv: Keys, source: str, target: str) -> None:
        """Copy the heads last, so that a checkpoint appears only when all of it is there."""
        for kind in (PARTS, DATA, HEADS):
            old, new = self._path(source, kind).encode(), self._path(target, kind).encode()
            items, expiries, size = dict[bytes, bytes](), dict[bytes, int](), 0
            async for entry in kv.scan(prefix=old):
                key, value = new + entry.key.removeprefix(old), entry.value or b""
                items[key], size = value, size + len(key) + len(value)
                if entry.expires_at is not None:
                    expiries[key] = entry.expires_at
                if size >= _COPIED_BYTES_MAX or len(items) == PAGE_KEYS:
                    await kv.put_many(items, expires_at=expiries)
                    items, expiries, size = {}, {}, 0
            await kv.put_many(items, expires_at=expiries)


def _newest_first(addresses: list[CheckpointAddress]) -> list[CheckpointAddress]:
    return sorted(addresses, key=lambda address: address.id, reverse=True)


def _has_all(metadata: dict[str, Any], wanted: dict[str, Any]) -> bool:
    return all(metadata.get(name) == value for name, value in wanted.items())
