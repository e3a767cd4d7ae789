"""Commands that follow the changes of a keyspace: watch and publish."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from typing import Annotated
from urllib.parse import quote

import typer

from bus_kv.client.client import Client
from bus_kv.client.watch import Change, Watch
from bus_kv.errors import BusKVError, CursorTooOld, Forbidden, KeyspaceUnknown, PreconditionFailed
from bus_kv.runtime.process import stop_event, unless_stopped
from bus_kv.subjects import Subjects
from bus_kv.tools.cli.command import Call, CommandFailed, UsageError
from bus_kv.tools.cli.data import Keyspace, Match, patterns_of
from bus_kv.tools.cli.output import show, version_text
from bus_kv.tools.cli.publisher import Publication, Publisher

Values = Annotated[bool, typer.Option("--values", help="begin with the values that exist")]
RETRY_FOR_S = 5.0
"""Duration of an outage after which a command reports it."""


async def watch(
    call: Call,
    prefix: Annotated[str, typer.Argument(help="default: all keys", show_default=False)] = "",
    key: Annotated[str | None, typer.Option(help="watch only this key")] = None,
    match: Match = None,
    values: Values = False,
    since: Annotated[str | None, typer.Option(metavar="CURSOR", help="continue there, or at 'beginning'")] = None,
    limit: Annotated[int | None, typer.Option(min=1, help="end after this many changes")] = None,
    keys_only: Annotated[bool, typer.Option("--keys-only", help="omit the values")] = False,
    keyspace: Keyspace = "default",
) -> None:
    """Print every change of the keys with a prefix, or of those that match patterns, until Ctrl-C.

    The changes of a key appear in order, each once, also across failovers and moves. At the end the command prints
    the cursor that continues the watch. With --json, each change is one line with its own cursor.

    - `bus-kv watch orders.`
    - `bus-kv watch --match 'orders.*.paid' --match 'eu.>'`
    - `bus-kv watch --key config --values`
    - `bus-kv watch orders. --since beginning --json`
    """
    if (key is not None) + bool(prefix) + bool(match) > 1:
        raise UsageError("give either a prefix or --key or --match")
    patterns = patterns_of(call, match, prefix)

    async def follow(db: Client) -> None:
        changes = db.watch(
            os.fsencode(prefix) or None,
            key=None if key is None else os.fsencode(key),
            match=patterns,
            since=None if since == "now" else since,
            values=values,
            keys_only=keys_only,
            keyspace=keyspace,
            timeout_s=RETRY_FOR_S,
        )
        await _begin(changes)
        call.out.note("watching; Ctrl-C ends it")
        left, cursor = limit, changes.cursor
        try:
            while left is None or left > 0:
                received = await next_changes(call, changes)
                for change in received[:left]:
                    _print(call, change)
                is_cut = left is not None and left < len(received)
                cursor = received[:left][-1].cursor if is_cut else changes.cursor
                left = None if left is None else left - len(received)
        finally:
            call.out.note(f"continue with --since {cursor}")

    stop = stop_event()
    await call.with_client(lambda db: unless_stopped(follow(db), stop))


async def _begin(changes: Watch) -> None:
    try:
        await changes
    except CursorTooOld as error:
        raise _with_options(error) from None


async def next_changes(call: Call, changes: Watch) -> list[Change]:
    """Fetch changes. Outlast an outage, and report its start and end."""
    is_interrupted = False
    while True:
        try:
            received = await changes.fetch()
        except CursorTooOld as error:
            raise _with_options(error) from None
        except BusKVError as error:
            if not error.retriable:
                raise
            if not is_interrupted:
                call.out.warning(f"the watch is interrupted and keeps trying: {error.message}")
            is_interrupted = True
        else:
            if is_interrupted:
                call.out.warning("the watch continues")
            return received


def _with_options(error: CursorTooOld) -> CursorTooOld:
    """Return the error with its remedies as options of the command."""
    advice = f"begin again with --since now --values, or skip the gap with --since {error.cursor}"
    error.message = f"{error.message.rpartition(': ')[0]}: {advice}"
    return error


def _print(call: Call, change: Change) -> None:
    if not call.out.as_json:
        value = "" if change.value is None else f"  {show(change.value)}"
        call.out.line(f"{version_text(change.version)}  {change.op}  {show(change.key)}{value}")
        return
    fields = {
        "op": change.op,
        "key": change.key,
        "value": change.value,
        "version": change.version,
        "written_at" if change.is_initial else "time": change.time_ms,
        "expires_at": change.expires_at,
        "purged": change.purged or None,
        "cursor": change.cursor,
    }
    call.out.document({name: value for name, value in fields.items() if value is not None})


# ---- publish ----

CURSORS = "_publish"
"""The keyspace in which each publisher stores its cursor, under the name of the published keyspace."""
SAVE_S = 1.0
"""Interval at which the cursor is stored. After a crash, the changes since then are published again."""
IDLE_SAVE_S = 60.0


async def publish(
    call: Call,
    keyspace: Annotated[str, typer.Argument(help="the keyspace to publish")] = "default",
    values: Values = False,
    since: Annotated[
        str | None, typer.Option(metavar="CURSOR", help="ignore the stored cursor: a cursor, 'now' or 'beginning'")
    ] = None,
) -> None:
    """Publish every change of a keyspace on `bkv.change.<keyspace>.<key>`, until Ctrl-C.

    The body is the value. The headers are Bkv-Op, Bkv-Key, Bkv-Version, Bkv-Time and Bkv-Expires-At. Changes are
    published at least once, in order per key. If a JetStream stream stores these subjects, the command waits for its
    acknowledgements, and the header Nats-Msg-Id lets it drop repeats.

    The cursor is stored in the keyspace _publish, so the next run continues where this one ends. The first run begins
    now. A second publisher of a keyspace replaces the first, which then ends. With the users of bus-kv permissions,
    run it as operator.

    - `bus-kv publish orders`, then `nats sub 'bkv.change.orders.eu.>'`
    - `bus-kv publish orders --since now --values` begins again with all values
    """
    if keyspace == CURSORS:
        raise UsageError(f"the keyspace {CURSORS} holds the cursors and cannot be published")
    subjects, stop = Subjects(call.options.root), stop_event()

    async def run(db: Client) -> None:
        await db.watch(keyspace=keyspace)  # fails if there is no such keyspace
        stored = await _StoredCursor.load(db, keyspace)
        cursor = stored.cursor if since is None else None if since == "now" else since
        changes = db.watch(since=cursor, values=values, keyspace=keyspace, timeout_s=RETRY_FOR_S)
        await _begin(changes)
        pattern = subjects.any_change(keyspace)
        async with Publisher(call.options, pattern, call.out.warning) as publisher:
            # This write makes an older publisher end.
            await stored.save(cursor := changes.cursor, is_first=True)
            streams = "".join(f", into the stream {name}" for name in publisher.streams)
            call.out.note(f"publishing {pattern}{streams}; Ctrl-C ends it")
            call.out.document({"subjects": pattern, "streams": [*publisher.streams]})
            clock, saved_s, has_news = asyncio.get_running_loop().time, 0.0, False
            try:
                while True:
                    received = await next_changes(call, changes)
                    await publisher.publish([_message(subjects, keyspace, c) for c in received])
                    cursor, has_news = changes.cursor, has_news or bool(received)
                    if clock() - saved_s > (SAVE_S if has_news else IDLE_SAVE_S):
                        has_news, saved_s = not await stored.save(cursor), clock()
            except asyncio.CancelledError:
                await stored.save(cursor)
                raise

    try:
        await call.with_client(lambda db: unless_stopped(run(db), stop))
    except Forbidden as error:
        reason = error.message.partition(": ")[0]
        raise Forbidden(f"{reason}: run it as the operator of `bus-kv permissions`") from None


def _message(subjects: Subjects, keyspace: str, change: Change) -> Publication:
    epoch, seq = change.version
    headers = {
        "Nats-Msg-Id": f"{epoch}.{seq}",
        "Bkv-Op": change.op,
        "Bkv-Key": quote(change.key, "/:@,=+"),
        "Bkv-Version": f"{epoch},{seq}",
        "Bkv-Time": change.time_ms,
        "Bkv-Expires-At": change.expires_at,
        "Bkv-Purged": "true" if change.purged else None,
    }
    known = {name: str(value) for name, value in headers.items() if value is not None}
    return Publication(subjects.change(keyspace, change.key), change.value or b"", known)


class _StoredCursor:
    """The value of a publisher's key: "<publisher id> <cursor>"."""

    def __init__(self, db: Client, keyspace: str, cursor: str | None) -> None:
        self._db, self._keyspace, self.cursor = db, keyspace, cursor
        self._id = os.urandom(8).hex()

    @classmethod
    async def load(cls, db: Client, keyspace: str) -> _StoredCursor:
        try:
            text = (await db.get(keyspace, keyspace=CURSORS, consistency="quorum")).text
        except KeyspaceUnknown:
            with suppress(PreconditionFailed):  # another publisher has just created it
                await db.create_keyspace(CURSORS)
            text = None
        return cls(db, keyspace, text and text.partition(" ")[2])

    async def save(self, cursor: str | None, is_first: bool = False) -> bool:
        """Store the cursor. Return False during an outage. Raises CommandFailed if another publisher has begun."""
        db, key, value = self._db, self._keyspace, f"{self._id} {cursor}"
        if is_first:
            return bool(await db.put(key, value, keyspace=CURSORS, consistency="quorum"))
        try:
            entry = await db.get(key, keyspace=CURSORS, consistency="quorum")
            if entry.found and not (entry.text or "").startswith(self._id):
                raise CommandFailed("REPLACED", f"another bus-kv publish {key} has begun and replaces this one")
            await db.put(key, value, keyspace=CURSORS, consistency="quorum", if_version=entry.version)
        except BusKVError as error:
            if not (error.retriable or isinstance(error, PreconditionFailed)):
                raise
            return False
        return True
