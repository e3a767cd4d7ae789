"""Commands that read and write keys: get, put, delete, purge, clear, incr, touch, refresh, scan, batch."""

from __future__ import annotations

import os
import re
import secrets
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from bus_kv.client.arguments import as_bound
from bus_kv.client.client import Client
from bus_kv.client.queries import BATCH, OPERATION, SCAN, Paged, TypedVerb, count_pages, pages
from bus_kv.errors import MalformedRequest, OutcomeUnknown, from_body
from bus_kv.knobs import OPS_MAX, SCAN_LIMIT_DEFAULT, SCAN_LIMIT_MAX
from bus_kv.protocol.codec import decode_body
from bus_kv.protocol.operations import KEY_VERBS
from bus_kv.protocol.replies import OperationOutcome, OperationResult
from bus_kv.protocol.requests import Body, given
from bus_kv.protocol.verbs import parse_request_id
from bus_kv.runtime.process import FAILED, OK
from bus_kv.tools.cli.command import PATIENT, Call, CommandFailed, confirm, file_errors
from bus_kv.tools.cli.output import show, version_text

_TTL = re.compile(r"(\d+)(ms|s|m|h|d)")
_UNIT_MS = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_OUTCOMES = {
    "put": ("created", "replaced"),
    "delete": ("was absent", "deleted"),
    "purge": ("purged", "purged"),
    "touch": ("is absent", "touched"),
    "refresh": ("refreshed", "refreshed"),
}
"""What a write has done if its key was absent, and if it was found."""
_REPEAT = "repeat the command with --request-id {} to learn the outcome"

Level = Literal["one", "quorum", "all"]


def duration_ms(text: str) -> int:
    match = _TTL.fullmatch(text)
    if match is None:
        raise typer.BadParameter(f"{text!r} is not a duration like 500ms, 60s, 5m, 2h or 7d")
    return int(match[1]) * _UNIT_MS[match[2]]


def duration(help: str, show_default: str | bool = True) -> Any:
    """Return an option that takes a duration, and gives the command its milliseconds."""
    return typer.Option(parser=duration_ms, metavar="DURATION", help=help, show_default=show_default)


def _if_version(text: str) -> Body:
    """Parse --if-version into request fields, so that "null" differs from an omitted option."""
    if text == "null":
        return {"if_version": None}
    match = re.fullmatch(r"\[?(\d+), ?(\d+)\]?", text)
    if match is None:
        raise typer.BadParameter(f"{text!r} is not a version: use EPOCH,SEQ (like 3,42) or null")
    return {"if_version": (int(match[1]), int(match[2]))}


Key = Annotated[str, typer.Argument(help="1 byte to 4 KiB", show_default=False)]
Ttl = Annotated[Any, duration("TTL: 500ms, 60s, 5m, 2h, 7d")]
TtlMs = Annotated[int | None, typer.Option(min=1, help="TTL in milliseconds")]
Match = Annotated[
    list[str] | None,
    typer.Option(metavar="PATTERN", help="only keys that match; * is one token and > the rest, as in NATS; repeatable"),
]
Keyspace = Annotated[str, typer.Option(help="keyspace name")]
Consistency = Annotated[Level | None, typer.Option(help="consistency level (default: the keyspace's setting)")]
IfVersion = Annotated[
    Any,
    typer.Option(
        parser=_if_version, metavar="EPOCH,SEQ", help="require this version; null requires the key to be absent"
    ),
]
Previous = Annotated[bool, typer.Option("--previous", help="print the value that the key had, as `get` does")]
RequestId = Annotated[
    str | None, typer.Option(metavar="CLIENT:N", help="a repeat with the same id is not executed twice")
]


async def get(call: Call, key: Key, keyspace: Keyspace = "default", consistency: Consistency = None) -> int:
    """Print the value of a key. Exits with 1 if the key is absent.

    The value is written to stdout unchanged. A newline is added only on a terminal.

    - `bus-kv get apple`
    - `bus-kv get photo > photo.png`
    - `bus-kv get apple --json`
    """
    reply = await call.with_client(lambda db: OPERATION["get"].send(db.call, _fields(key, keyspace, consistency)))
    if call.out.as_json:
        call.out.document(reply)
    elif reply["found"]:
        _print_value(reply["value"] or b"")
    else:
        call.out.note(f"bus-kv: key {show(os.fsencode(key))} is absent")
    return OK if reply["found"] else FAILED


def _print_value(value: bytes) -> None:
    sys.stdout.buffer.write(value + (b"\n" if sys.stdout.isatty() else b""))
    sys.stdout.buffer.flush()


async def put(
    call: Call,
    key: Key,
    value: Annotated[str, typer.Argument(help="'-' reads from stdin", show_default=False)],
    ttl: Ttl = None,
    ttl_ms: TtlMs = None,
    if_absent: Annotated[bool, typer.Option("--if-absent", help="require an absent key")] = False,
    if_version: IfVersion = None,
    previous: Previous = False,
    keyspace: Keyspace = "default",
    consistency: Consistency = None,
    request_id: RequestId = None,
) -> None:
    """Write a key. The write is on disk when the command returns.

    Put two dashes before a value that starts with a dash: `bus-kv put apple -- -5`.

    - `bus-kv put apple fruit`
    - `bus-kv put photo - < photo.png`
    - `bus-kv put lock me --if-absent --ttl 60s`
    - `bus-kv put apple company --previous`
    """
    if if_absent and if_version is not None:
        raise typer.BadParameter("--if-absent and --if-version cannot be combined")
    content = sys.stdin.buffer.read() if value == "-" else os.fsencode(value)
    fields = _fields(key, keyspace, consistency) | (if_version or {})
    fields |= given(value=content, if_absent=if_absent or None, previous=previous or None, ttl_ms=_ttl_ms(ttl, ttl_ms))
    await _write(call, "put", fields, request_id)


async def delete(
    call: Call,
    key: Key,
    if_version: IfVersion = None,
    previous: Previous = False,
    keyspace: Keyspace = "default",
    consistency: Consistency = None,
    request_id: RequestId = None,
) -> None:
    """Delete a key. Deleting an absent key is not an error.

    - `bus-kv delete apple`
    - `bus-kv delete apple --if-version 3,42`
    - `bus-kv delete tokens/7f3a --previous`
    """
    fields = _fields(key, keyspace, consistency) | (if_version or {}) | given(previous=previous or None)
    await _write(call, "delete", fields, request_id)


async def purge(
    call: Call,
    key: Key,
    if_version: IfVersion = None,
    keyspace: Keyspace = "default",
    consistency: Consistency = None,
    request_id: RequestId = None,
) -> None:
    """Delete a key with all its past values, even if it is deleted or expired already.

    This cannot be undone. Older backups keep the values.

    - `bus-kv purge users/42`
    """
    fields = _fields(key, keyspace, consistency) | (if_version or {})
    await _write(call, "purge", fields, request_id)


async def clear(
    call: Call,
    keyspace: Annotated[str, typer.Argument(help="keyspace name", show_default=False)],
    yes: Annotated[bool, typer.Option("--yes", help="do not ask")] = False,
) -> None:
    """Delete all keys of a keyspace, including those of locks. The keyspace, its settings and its history stay.

    This is not atomic. A key that is written meanwhile may stay.

    - `bus-kv clear cache`
    """
    if not yes:
        count = await call.with_client(lambda db: db.count(keyspace=keyspace))
        confirm(f"Delete all {count:,} keys of keyspace {keyspace}?")
    deleted = await call.with_client(lambda db: db.clear(keyspace=keyspace), PATIENT)
    call.out.result({"deleted": deleted}, f"keys deleted: {deleted:,}")


async def incr(
    call: Call,
    key: Key,
    by: Annotated[int, typer.Option(help="amount to add; negative to subtract")] = 1,
    ttl: Ttl = None,
    ttl_ms: TtlMs = None,
    minimum: Annotated[int | None, typer.Option(help="refuse if the sum would be lower")] = None,
    maximum: Annotated[int | None, typer.Option(help="refuse if the sum would be higher")] = None,
    if_exists: Annotated[bool, typer.Option("--if-exists", help="refuse if the key is absent")] = False,
    if_version: IfVersion = None,
    keyspace: Keyspace = "default",
    consistency: Consistency = None,
    request_id: RequestId = None,
) -> None:
    """Add to a counter and print its new value. An absent key counts as 0.

    The TTL applies only if this command creates the counter. --json shows when it expires.

    - `bus-kv incr visits`
    - `bus-kv incr stock --by -5 --minimum 0`
    - `bus-kv incr calls/alice --ttl 60s --maximum 100`
    """
    fields = _fields(key, keyspace, consistency) | given(by=str(by), ttl_ms=_ttl_ms(ttl, ttl_ms)) | (if_version or {})
    low, high = as_bound("minimum", minimum), as_bound("maximum", maximum)
    fields |= given(minimum=low, maximum=high, if_exists=if_exists or None)
    await _write(call, "incr", fields, request_id)


async def touch(
    call: Call,
    key: Key,
    ttl: Ttl = None,
    ttl_ms: TtlMs = None,
    if_version: IfVersion = None,
    keyspace: Keyspace = "default",
    consistency: Consistency = None,
    request_id: RequestId = None,
) -> int:
    """Set the TTL of a key, or remove it if no TTL is given. Exits with 1 if the key is absent.

    - `bus-kv touch session/42 --ttl 30m`
    - `bus-kv touch session/42`
    """
    fields = _fields(key, keyspace, consistency) | {**Body(ttl_ms=_ttl_ms(ttl, ttl_ms))} | (if_version or {})
    reply = await _write(call, "touch", fields, request_id)
    return OK if reply["found"] else FAILED


async def refresh(
    call: Call,
    key: Key,
    ttl: Ttl = None,
    ttl_ms: TtlMs = None,
    if_version: IfVersion = None,
    keyspace: Keyspace = "default",
    consistency: Consistency = None,
) -> None:
    """Extend the TTL of a key that has a given version. The version stays, and no watch or history shows it.

    - `bus-kv refresh session/42 --if-version 1,7 --ttl 30m`
    """
    fields = _fields(key, keyspace, consistency) | given(ttl_ms=_ttl_ms(ttl, ttl_ms)) | (if_version or {})
    if not fields.keys() >= {"ttl_ms", "if_version"}:
        raise MalformedRequest("a refresh needs --if-version and --ttl; `bus-kv get KEY --json` shows the version")
    await _write(call, "refresh", fields, None)


async def scan(
    call: Call,
    start: Annotated[str | None, typer.Option(help="start of the range, inclusive")] = None,
    end: Annotated[str | None, typer.Option(help="end of the range, exclusive")] = None,
    prefix: Annotated[str | None, typer.Option(help="only keys with this prefix")] = None,
    match: Match = None,
    limit: Annotated[int, typer.Option(min=1, help="maximum items")] = SCAN_LIMIT_DEFAULT,
    reverse: Annotated[bool, typer.Option("--reverse", help="in descending order")] = False,
    keys_only: Annotated[bool, typer.Option("--keys-only", help="omit the values")] = False,
    count: Annotated[bool, typer.Option("--count", help="print only the number of keys, without a limit")] = False,
    cursor: Annotated[str | None, typer.Option(help="resume an earlier scan with the same options")] = None,
    keyspace: Keyspace = "default",
    consistency: Consistency = None,
) -> None:
    """List keys in order: all keys, a range, the keys with a prefix, or those that match patterns.

    A hash keyspace returns its keys in hash order. `bus-kv load` reads the output of --json.

    - `bus-kv scan --prefix user/ --limit 20`
    - `bus-kv scan --match 'orders.*.paid' --match 'eu.>'`
    - `bus-kv scan --start a --end m --reverse --keys-only`
    """
    fields = given(keyspace=keyspace, reverse=reverse, keys_only=keys_only, consistency=consistency, cursor=cursor)
    low, high, common = (None if text is None else os.fsencode(text) for text in (start, end, prefix))
    fields |= given(start=low, end=high, prefix=common, match=patterns_of(call, match, prefix))
    if count:
        total = await call.with_client(lambda db: count_pages(db.call, fields))
        call.out.result({"count": total}, str(total))
        return
    found = await call.with_client(lambda db: up_to(limit, db, SCAN, fields))
    items, cursor = [item for page in found for item in page["items"]], found[-1]["cursor"]
    call.out.document({"items": items, "cursor": cursor})
    columns = ["key"] if keys_only else ["key", "value"]
    rows = ([*map(item.get, columns), version_text(item["version"])] for item in items)
    call.out.table([*columns, "version"], rows)
    if cursor is not None:
        call.out.note(f"more results: increase --limit, or add --cursor {cursor}")


def patterns_of(call: Call, match: list[str] | None, prefix: str | None) -> list[bytes] | None:
    """Return the patterns of --match. Warn of a prefix that looks like one, because it would find nothing."""
    if prefix and {"*", ">"} & {*prefix.split(".")}:
        call.out.warning(f"a prefix has no wildcards; did you mean --match {shlex.quote(prefix)}?")
    return [*map(os.fsencode, match)] if match else None


async def up_to(limit: int, db: Client, verb: TypedVerb[Paged], fields: dict[str, object]) -> list[Paged]:
    """Fetch the pages with the first `limit` entries."""
    return [page async for page in pages(db.call, verb, fields, limit, SCAN_LIMIT_MAX)]


def _ttl_ms(ttl: int | None, ttl_ms: int | None) -> int | None:
    if ttl is not None and ttl_ms is not None:
        raise typer.BadParameter("--ttl and --ttl-ms cannot be combined")
    return ttl_ms if ttl is None else ttl


def _fields(key: str, keyspace: str, consistency: Level | None) -> dict[str, object]:
    return given(key=os.fsencode(key), keyspace=keyspace, consistency=consistency)


async def _write(call: Call, verb: str, fields: dict[str, object], request_id: str | None) -> OperationResult:
    """Send a write. Print what it has done, or else the value that it returns."""
    with _repeatable(request_id) as id:
        reply = await call.with_client(lambda db: OPERATION[verb].send(db.call, fields | given(request_id=id)))
    if verb not in _OUTCOMES:
        call.out.result(reply, (reply["value"] or b"").decode())
        return reply
    version = version_text(reply["version"])
    done = _OUTCOMES[verb][reply["found"]] + (
        "" if version is None else f" at version {version} of shard {reply['shard']}"
    )
    if "previous" not in fields or call.out.as_json:
        call.out.result(reply, done)
    else:
        call.out.note(done)
        if "previous" in reply:
            _print_value(reply["previous"])
    return reply


@contextmanager
def _repeatable(request_id: str | None) -> Iterator[str]:
    """Yield the id of a command's write, and name it in each failure that leaves the outcome open."""
    id = request_id or f"{secrets.token_hex(8)}:1"
    try:
        yield id
    except OutcomeUnknown as error:
        raise error.advising(_REPEAT.format(id)) from None
    except CommandFailed as error:  # no node has replied
        advice = f"a node that hangs may still execute it, so {_REPEAT.format(id)}"
        raise CommandFailed(error.code, f"{error}; {advice}", error.exit_code) from None


# ---- batch ----

_BATCH_OPERATIONS_MAX = 1000
_BATCH_BYTES_MAX = 256 * 1024
"""A size that fits in one message even with half the default max_payload."""


async def batch(
    call: Call,
    file: Annotated[str, typer.Argument(help="'-' reads stdin", show_default=False)],
    atomic: Annotated[bool, typer.Option("--atomic", help="all or nothing; the batch must fit in one message")] = False,
    keyspace: Keyspace = "default",
    consistency: Consistency = None,
    request_id: RequestId = None,
) -> int:
    """Execute the operations in a file, in order. Exits with 1 if any of them fails.

    The file contains one JSON object per line, or one JSON list. The operations are:

    - {"op":"get","key":"a"}
    - {"op":"put","key":"a","value":"1"}, optionally with if_absent, ttl_ms and previous
    - {"op":"delete","key":"a"}, optionally with previous
    - {"op":"purge","key":"a"}, except with --atomic
    - {"op":"touch","key":"a","ttl_ms":60000}
    - {"op":"refresh","key":"a","if_version":[1,7],"ttl_ms":60000}
    - {"op":"incr","key":"a","by":1}, optionally with ttl_ms, minimum, maximum and if_exists

    All writes accept if_version; null requires the key to be absent. Use key_b64 and value_b64 for base64.
    A long file is sent in several requests, which take the numbers from that of --request-id on.

    - `bus-kv batch operations.jsonl`
    - `bus-kv batch - --atomic < operations.json`
    """
    operations = _read_operations(file)
    shared = given(keyspace=keyspace, atomic=atomic, consistency=consistency)
    with _repeatable(request_id) as id:
        results = await call.with_client(lambda db: _send_batches(db, operations, shared, id))
    for result in results:
        if "code" in result and isinstance(failure := from_body(result), OutcomeUnknown):
            result["message"] = failure.advising(_REPEAT.format(id)).message
    call.out.document({"results": results})
    call.out.table(["op", "key", "result", "version"], map(_batch_row, operations, results))
    return FAILED if any("code" in result for result in results) else OK


async def _send_batches(
    db: Client, operations: list[Body], shared: dict[str, object], request_id: str
) -> list[OperationOutcome]:
    """Send the requests under consecutive ids, so that a repeated command sends the same ones."""
    client, first = parse_request_id(request_id)
    results: list[OperationOutcome] = []
    for number, ops in enumerate(_batches(operations, atomic=shared["atomic"] is True), first):
        fields = shared | given(ops=ops, request_id=f"{client}:{number}")
        results += (await BATCH.send(db.call, fields))["results"]
    return results


def _batch_row(operation: Body, result: OperationOutcome) -> list[object]:
    op, key = operation["op"], operation["key"]
    if "code" in result:
        return [op, key, f"{result['code']}: {result['message']}", None]
    outcome = _OUTCOMES[op][result["found"]] if op in _OUTCOMES else result.get("value", "is absent")
    if "previous" in result:
        outcome = f"{outcome!s} {show(result['previous'])}"
    return [op, key, outcome, version_text(result.get("version"))]


def _read_operations(file: str) -> list[Body]:
    """Read JSON lines or one JSON list. Only op and key are checked here; the node checks the other fields."""
    with file_errors(f"cannot read {file}"):
        text = sys.stdin.buffer.read() if file == "-" else Path(file).read_bytes()
    operations: list[Any] = []
    if text.lstrip().startswith(b"["):
        operations += decode_body(b'{"ops":' + text.strip() + b"}")[1]["ops"]
    else:
        for number, line in enumerate(text.splitlines(), start=1):
            try:
                if line.strip():
                    operations.append(decode_body(line.strip())[1])
            except MalformedRequest as error:
                raise MalformedRequest(f"line {number}: {error.message}") from None
    if not operations:
        raise MalformedRequest("the file contains no operations")
    for number, operation in enumerate(operations, start=1):
        if not isinstance(operation, dict) or "op" not in operation or "key" not in operation:
            raise MalformedRequest(f"operation {number} must be an object with op and key")
        if operation["op"] not in KEY_VERBS:
            raise MalformedRequest(f"operation {number}: op must be one of {', '.join(KEY_VERBS)}")
    return operations


def _batches(operations: list[Body], *, atomic: bool) -> Iterator[list[Body]]:
    """Split operations into requests. An atomic batch is never split."""
    if atomic:
        if len(operations) > OPS_MAX:
            raise MalformedRequest(f"an atomic batch is limited to {OPS_MAX} operations")
        yield operations
        return
    ops: list[Body] = []
    size_bytes = 0
    for operation in operations:
        size = 64 + len(operation["key"]) + len(operation.get("value") or b"")
        if ops and (len(ops) == _BATCH_OPERATIONS_MAX or size_bytes + size > _BATCH_BYTES_MAX):
            yield ops
            ops, size_bytes = [], 0
        ops.append(operation)
        size_bytes += size
    yield ops
