"""`bus-kv backup` and `bus-kv restore`. They import bus_kv/tools/backup late, because pyarrow is slow to load."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal, TypeVar

import typer
from msgspec import Struct

from bus_kv.client.client import Client
from bus_kv.errors import BusKVError
from bus_kv.protocol.codec import unshaped
from bus_kv.runtime.clock import time_text
from bus_kv.runtime.process import FAILED, OK
from bus_kv.tools.cli.command import PATIENT, Call, CommandFailed, UsageError, confirm, in_thread, stop_on_sigterm
from bus_kv.tools.cli.data import duration, duration_ms
from bus_kv.tools.cli.output import ids_text, show
from bus_kv.tools.cli.progress import counting_bar

if TYPE_CHECKING:
    from bus_kv.tools.backup.folder import Folder, Manifest
    from bus_kv.tools.backup.moment import Moment
    from bus_kv.tools.backup.take import Backup

T = TypeVar("T")

_AGE = re.compile(r"\d+[a-z]+")
RETRY_S = 60.0
"""With --every, a failed backup is repeated after this time at the latest."""
EXIT_WITHIN_S = 3.0

Location = Annotated[str, typer.Argument(metavar="FOLDER", help="a path, or s3://BUCKET/PREFIX", show_default=False)]
Keyspaces = Annotated[list[str] | None, typer.Option(help="only this keyspace; repeatable", show_default="all")]
At = Annotated[
    str | None,
    typer.Option(
        metavar="TIME",
        show_default="the newest backup",
        help="a time (2026-03-01T14:05:30.250Z; local without a zone), an age (2h), or a backup's id",
    ),
]
KeyFile = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE", show_default="the key in BUS_KV_BACKUP_KEY, if any", help="the key that encrypts the backups"
    ),
]


@contextmanager
def opened(location: str, key_file: Path | None, remedy: str = "choose an intact backup with --at") -> Iterator[Folder]:
    """Open a folder of backups, and report its errors like those of other files."""
    from bus_kv.tools.backup.encryption import EncryptionKey
    from bus_kv.tools.backup.folder import BackupError, Damaged, Folder, WrongKey

    try:
        key = EncryptionKey.load(key_file)
    except ValueError as error:
        raise UsageError(str(error)) from None
    try:
        yield Folder(location, key)
    except WrongKey as error:
        raise CommandFailed("WRONG_KEY", str(error)) from None
    except Damaged as error:
        raise CommandFailed("DAMAGED", f"{error}: see `bus-kv backup verify`, and {remedy}") from None
    except BackupError as error:
        raise CommandFailed("FILE", str(error)) from None
    except (KeyboardInterrupt, asyncio.CancelledError):
        # Nothing interrupts a thread that waits for a silent S3 server, and Python would wait for it at exit.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        last_resort = threading.Timer(EXIT_WITHIN_S, os._exit, [FAILED])
        last_resort.daemon = True
        last_resort.start()
        raise


def moment(text: str | None, option: str = "--at") -> str | int | None:
    """Convert the value of an option like --at to a backup's id, or to milliseconds since the Unix epoch."""
    if text is None or re.fullmatch(r"\d{8}T[\d.]+Z-[0-9a-f]{16}", text):
        return text
    try:
        if _AGE.fullmatch(text):
            time_ms = round(time.time() * 1000) - duration_ms(text)
        else:
            time_ms = round(datetime.fromisoformat(text).timestamp() * 1000)
        time_text(time_ms)  # it refuses the years that no message could name
        return time_ms
    except (ValueError, OverflowError, typer.BadParameter):
        forms = "a time like 2026-03-01T14:05Z, an age like 2h, or an id from `bus-kv backup list`"
        raise UsageError(f"{option} {text!r} is not {forms}") from None


async def moment_in(call: Call, folder: Folder, at: str | int | None) -> Moment:
    from bus_kv.tools.backup.moment import Moment

    return await _stoppable(folder, lambda: Moment(folder, at, call.out.warning))


async def _stoppable(folder: Folder, work: Callable[[], T]) -> T:
    """Run work with DuckDB in a thread that the exit waits for. DuckDB aborts a process that exits during a query."""
    try:
        return await asyncio.to_thread(work)
    except asyncio.CancelledError:
        folder.is_stopped = True
        raise


async def backup_create(
    call: Call,
    location: Location,
    keyspace: Keyspaces = None,
    full: Annotated[bool, typer.Option("--full", help="do not build on earlier backups")] = False,
    every: Annotated[int | None, duration("repeat at this interval until stopped")] = None,
    keep: Annotated[int | None, duration("delete the backups that are older than this")] = None,
    details: Annotated[
        bool, typer.Option("--details", help="save the request, trace and outcome of each change")
    ] = False,
    history: Annotated[
        Literal["new", "all", "none"],
        typer.Option(
            help="the past changes that a full backup saves: those since the last backup (new), "
            "in an empty folder also all that the nodes have (all), or none"
        ),
    ] = "new",
    key_file: KeyFile = None,
) -> None:
    """Back up the cluster while it runs. This is also what `bus-kv backup FOLDER` does.

    A backup is one moment of all keyspaces, with no transaction half in it. The first one has all values. Later
    ones have the changes since, until a new full backup is smaller. Writes pause for a few milliseconds.

    The changes let `restore --at` choose any time between two backups. --details matters only to the view oplog of
    `bus-kv sql --from`. With a key, all files are encrypted; `openssl rand -hex 32` creates one.

    - `bus-kv backup /var/backups/bus_kv`
    - `bus-kv backup s3://bucket/bus_kv --every 60s --keep 7d`
    - `bus-kv backup s3://bucket/history --every 1h --keep 365d --details`
    - `bus-kv backup s3://bucket/secret --key-file /etc/bus-kv/backup.key`
    """
    from bus_kv.tools.backup.folder import BackupError, WrongKey
    from bus_kv.tools.backup.take import Backup

    if every == 0:
        raise UsageError("--every must be more than 0")
    task = stop_on_sigterm()
    with opened(location, key_file) as folder:
        new_backup = partial(Backup, folder=folder, note=call.out.warning, details=details, history=history)
        with suppress(BackupError):  # the backup reports it, and --every must outlast it
            if history == "all" and len(await in_thread(folder.ids)) > 0:
                call.out.warning(f"--history all has no effect, because {folder.name} has backups: use a new folder")
        if every is None:
            await _back_up(call, folder, new_backup, keyspace or [], full, keep)
            return
        with suppress(asyncio.CancelledError):  # a signal is the normal end
            while True:
                started_s, pause_s = time.monotonic(), every / 1000
                try:
                    await _back_up(call, folder, new_backup, keyspace or [], full, keep)
                    full = False
                except WrongKey:
                    raise
                except (BusKVError, BackupError, CommandFailed) as error:
                    reason = str(getattr(error, "message", error)).removesuffix("; send it again")
                    call.out.warning(f"this backup has failed, and is tried again: {reason}")
                    pause_s = min(pause_s, RETRY_S)
                if task.cancelling():  # the signal arrived just as the backup ended
                    break
                await asyncio.sleep(started_s + pause_s - time.monotonic())


async def _back_up(
    call: Call,
    folder: Folder,
    new_backup: Callable[[Client], Backup],
    keyspaces: list[str],
    full: bool,
    keep_ms: int | None,
) -> None:
    from bus_kv.tools.backup.folder import BackupError, WrongKey
    from bus_kv.tools.backup.history import prune

    async def delete_old() -> None:
        try:
            if deleted := await in_thread(lambda: prune(folder, keep_ms)):
                call.out.note(f"old backups deleted: {deleted:,}")
        except BackupError as error:
            call.out.warning(f"no old backup is deleted: {error}")

    async def take(db: Client) -> Manifest:
        backup = new_backup(db)
        in_full = await backup.plan(keyspaces, full=full)
        shards = {s.id for s in (await db.map()).shards if s.keyspace in in_full}
        keys = sum(s.keys or 0 for s in (await db.stats()).shards if s.id in shards)
        with counting_bar(call, "rows") as advance:
            return await backup.take(lambda rows: advance(rows, keys))

    started_s = time.monotonic()
    try:
        manifest = await call.with_client(take, PATIENT)
    except BackupError as error:
        if not isinstance(error, WrongKey):
            await delete_old()  # the disk may be full
        raise
    seconds, taken = time.monotonic() - started_s, described(manifest)
    call.out.document({**unshaped(taken), "seconds": round(seconds, 3)})
    call.out.line(f"backup {taken.id}: {taken.kind}, {taken.rows:,} rows, {taken.bytes:,} bytes in {seconds:,.1f} s")
    await delete_old()


class BackupSummary(Struct, omit_defaults=True):
    id: str
    time: str
    kind: Literal["full", "incremental", "mixed", "damaged"]
    keyspaces: list[str]
    rows: int | None = None
    bytes: int | None = None
    gaps: list[str] = []
    """The keyspaces that may lack changes since the last backup."""


class CoveredPeriod(Struct):
    start: str
    end: str
    keyspaces: list[str]


def described(manifest: Manifest) -> BackupSummary:
    are_incremental = {bool(saved.previous) for saved in manifest.keyspaces.values()}
    return BackupSummary(
        id=manifest.id,
        time=time_text(manifest.time_ms),
        kind="mixed" if len(are_incremental) != 1 else "incremental" if any(are_incremental) else "full",
        keyspaces=[*manifest.keyspaces],
        rows=sum(file.rows for file in manifest.files),
        bytes=sum(file.bytes for file in manifest.files),
        gaps=[*manifest.gaps],
    )


async def backup_list(
    call: Call,
    location: Location,
    last: Annotated[int, typer.Option(min=1, help="number of backups")] = 20,
    max_age: Annotated[int | None, duration("fail if the newest backup is older")] = None,
    key_file: KeyFile = None,
) -> int:
    """List the newest backups in a folder, and the periods that it covers. No cluster is needed.

    The kind is `full`, `incremental`, or `mixed` if it is full for only some of the keyspaces. `gaps` names the
    keyspaces whose changes since the backup before are incomplete.

    --at of restore, dump and sql takes any time in a covered period. The periods need all manifests, so a check
    with --max-age leaves them out.
    """
    from bus_kv.tools.backup.folder import Damaged, time_of
    from bus_kv.tools.backup.moment import covered_periods

    def describe(folder: Folder, id: str) -> BackupSummary:
        try:
            return described(folder.manifest(id))
        except Damaged:
            return BackupSummary(id, time_text(time_of(id)), "damaged", keyspaces=[])

    with opened(location, key_file) as folder:
        ids = await in_thread(folder.require_ids)
        backups = await in_thread(lambda: [describe(folder, id) for id in ids[-last:]])
        periods = await in_thread(lambda: covered_periods(folder, ids)) if max_age is None else []
    covered = [CoveredPeriod(time_text(start), time_text(end), names) for start, end, names in periods]
    call.out.document({"backups": backups, "count": len(ids), "covered": covered if max_age is None else None})
    call.out.table(
        ["id", "time", "kind", "rows", "bytes", "keyspaces", "gaps"],
        [
            [b.id, b.time, b.kind, b.rows, b.bytes, ids_text(b.keyspaces), ids_text(b.gaps) if b.gaps else None]
            for b in backups
        ],
    )
    if len(ids) > last:
        call.out.note(f"{len(ids):,} backups since {time_text(time_of(ids[0]))}; see --last")
    if covered:
        call.out.line()
        call.out.table(["covered from", "to", "keyspaces"], [[p.start, p.end, ids_text(p.keyspaces)] for p in covered])
    elif max_age is None:
        call.out.note("no period is covered: --at can choose only the backups themselves")
    age_ms = time.time() * 1000 - time_of(ids[-1])
    is_damaged = backups[-1].kind == "damaged"
    if max_age is not None and (is_damaged or abs(age_ms) > max_age):
        problem = "damaged" if is_damaged else f"{age_ms / 1000:,.0f} s old"
        call.out.warning(f"the newest backup is {problem}: read the log of `bus-kv backup`")
        return FAILED
    return OK


async def backup_verify(
    call: Call,
    location: Location,
    at: Annotated[
        str | None,
        typer.Option(metavar="TIME", show_default="all", help="only the backup with this id, or the last up to a time"),
    ] = None,
    key_file: KeyFile = None,
) -> int:
    """Check every file against its checksum, and build the newest state as a restore would. No cluster is needed.

    Each damaged or missing file is named, and the exit code is then 1.
    """
    from bus_kv.tools.backup.state import verify

    with opened(location, key_file) as folder, counting_bar(call, "bytes") as advance:
        ids = await in_thread(lambda: [folder.find(moment(at)).id] if at else folder.require_ids())
        keys, problems, intact = await in_thread(lambda: verify(folder, ids, advance))
    call.out.document({"backups": len(ids), "newest": ids[-1], "keys": keys, "problems": problems, "intact": intact})
    for problem in problems:
        call.out.line(problem)
    if problems:
        best = f"the newest intact backup is {intact}" if intact else "no backup is intact"
        advice = (
            "it needs none of these files" if intact == ids[-1] else "if the cluster runs, take a new one with --full"
        )
        call.out.note(f"{best}; {advice}")
        return FAILED
    call.out.line(f"intact: {len(ids):,} backups; {ids[-1]} has {sum(keys.values()):,} keys")
    return OK


async def restore(
    call: Call,
    location: Location,
    at: At = None,
    keyspace: Keyspaces = None,
    name: Annotated[str | None, typer.Option("--as", metavar="NAME", help="another name for the one keyspace")] = None,
    replace: Annotated[
        bool, typer.Option("--replace", help="replace keyspaces that exist, with all their keys")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="do not ask before replacing")] = False,
    until: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="put back only the keys that have changed between --at and this time"),
    ] = None,
    prefix: Annotated[str | None, typer.Option(help="with --until: the keys with this prefix; '' for all")] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="with --until: only show what would change")] = False,
    key_file: KeyFile = None,
) -> None:
    """Restore keyspaces as they were at a backup or at any covered time, into a running cluster of any size.

    The keyspaces are filled in hiding and then appear together. If the command fails, nothing has changed, unless
    it reports OUTCOME_UNKNOWN. Keys keep their expiry times and get new, higher versions. Keyspaces that are not in
    the backup stay as they are. The command first takes another backup if the time is after the newest one, or
    if --at with --replace would destroy changes that no backup has.

    With --until, it undoes a mistake in the live keyspace: the keys that have changed between the two times get
    the state that they had at --at, one by one. It leaves alone the keys that were written later, and names them.
    It is safe to repeat. An age would mean another time at each run, so only --dry-run takes one.

    - `bus-kv restore /var/backups/bus_kv`
    - `bus-kv restore s3://bucket/bus_kv --at 2h --keyspace orders --as orders-before`
    - `bus-kv restore s3://bucket/bus_kv --at 2026-03-01T14:05:30Z --keyspace orders --replace`
    - `bus-kv restore s3://bucket/bus_kv --at 10m --until 8m --prefix orders/ --dry-run`
    """
    from bus_kv.tools.backup.restore import restore

    start, end = moment(at), moment(until, "--until")
    if end is None and (prefix is not None or dry_run):
        raise UsageError(f"{'--dry-run' if dry_run else '--prefix'} needs --until")
    if end is not None:
        if start is None or prefix is None:
            raise UsageError("--until needs --at, and --prefix; for all keys, pass --prefix ''")
        if name is not None or replace:
            raise UsageError("--until changes keys of the live keyspace: leave out --as and --replace")
        if not dry_run and (_AGE.fullmatch(at or "") or _AGE.fullmatch(until or "")):
            first, last = [own if isinstance(own, str) else time_text(own) for own in (start, end)]
            raise UsageError(
                f"with an age, a repeat would undo other writes: pass times, as in --at {first} --until {last}"
            )
        stop_on_sigterm()
        with opened(location, key_file) as folder:
            await _revert(call, folder, start, end, keyspace or [], os.fsencode(prefix), dry_run)
        return
    with opened(location, key_file) as folder:
        newest = await in_thread(folder.require_ids)
        chosen = await moment_in(call, folder, None if start is None else await _covered(call, folder, start))
        sources = keyspace or [*chosen.keyspaces]
        if name is not None and len(sources) > 1:
            raise UsageError(f"--as needs one --keyspace of {ids_text(sources)}")
        chosen.require(sources)
        names = {source: source if name is None else name for source in sources}
        time_chosen = time_text(chosen.time_ms)
        if replace and not yes:
            confirm(f"Replace all keys of {ids_text([*names.values()])} by those of {time_chosen}?")
        stop_on_sigterm()
        if replace:
            is_saved = await in_thread(folder.require_ids) != newest
            await _before_replacing(call, folder, names, wants_backup=start is not None and not is_saved)
        started_s = time.monotonic()
        with counting_bar(call, "rows") as advance:
            results = await call.with_client(
                lambda db: restore(db, chosen, names, replace=replace, advance=advance), PATIENT
            )
    seconds, id = time.monotonic() - started_s, (chosen.next or chosen.backup).id
    call.out.document({"id": id, "time": time_chosen, "keyspaces": results, "seconds": round(seconds, 3)})
    for target, result in results.items():
        expired = f"; {result.expired:,} more have expired since" if result.expired else ""
        call.out.line(f"keyspace {target}: {result.keys:,} keys{expired}")
    call.out.line(f"restored {chosen} in {seconds:,.1f} s")


async def _before_replacing(call: Call, folder: Folder, names: dict[str, str], wants_backup: bool) -> None:
    """Save the latest changes and purges, so that another restore can correct this one. A failure is only a warning.

    Without --at no backup is taken, because a repeat of the command would then restore that one.
    """
    from bus_kv.tools.backup.folder import BackupError
    from bus_kv.tools.backup.take import continued_keyspaces, take_next

    async def save(db: Client) -> None:
        newest, existing = await in_thread(folder.find), (await db.map()).keyspaces
        continued = await continued_keyspaces(db, newest)
        for name in [name for name in names if name in existing and name in newest.keyspaces and name not in continued]:
            call.out.warning(
                f"keyspace {name} was replaced since the newest backup, or this is another cluster: "
                "keys that were purged in between may return"
            )
        if wants_backup and not {*continued}.isdisjoint(names.values()):
            call.out.note("saving the changes since the newest backup first")
            await take_next(db, folder, call.out.warning, lambda _rows: None)

    try:
        await call.with_client(save, PATIENT)
    except (BusKVError, BackupError) as error:
        call.out.warning(f"the changes since the newest backup are not saved: {getattr(error, 'message', error)}")


async def _covered(call: Call, folder: Folder, at: str | int) -> str | int:
    """Take a backup if the newest one is before this time. Return the time."""
    from bus_kv.tools.backup.folder import BackupError, WrongKey, time_of
    from bus_kv.tools.backup.take import AHEAD_MS_MAX, take_next

    newest_ms, now_ms = time_of((await in_thread(folder.require_ids))[-1]), round(time.time() * 1000)
    if isinstance(at, str) or at <= newest_ms:
        return at
    if at > now_ms + AHEAD_MS_MAX:
        raise UsageError(f"{time_text(at)} is in the future: check the time and its zone")
    missing = f"the backups reach only to {time_text(newest_ms)}"
    call.out.note(f"{missing}: taking the next one")
    try:
        with counting_bar(call, "rows") as advance:
            take = partial(take_next, folder=folder, note=call.out.warning, advance=lambda rows: advance(rows, None))
            taken = await call.with_client(take, PATIENT)
    except WrongKey:
        raise
    except (BusKVError, BackupError) as error:
        reason = getattr(error, "message", error)
        raise BackupError(f"{missing}, so choose a time up to there; no later one can be taken: {reason}") from None
    # If the cluster's clock is behind this one, the backup is later than the time although its date is earlier.
    if at > max(now_ms, taken.time_ms):
        raise UsageError(f"{time_text(at)} is in the future: check the time and its zone")
    return min(at, taken.time_ms)


async def _revert(
    call: Call, folder: Folder, at: str | int, until: str | int, keyspaces: list[str], prefix: bytes, is_dry: bool
) -> None:
    from bus_kv.tools.backup.revert import Revert

    until = await _covered(call, folder, until)
    revert = await _stoppable(folder, lambda: Revert(folder, at, until, keyspaces, prefix, call.out.warning))
    changed = [name for name, keys in revert.keys.items() if keys]
    if len(changed) > 1 and not keyspaces:
        raise UsageError(f"such keys have changed in the keyspaces {ids_text(changed)}: choose with --keyspace")
    start, end = time_text(revert.start.time_ms), time_text(revert.end.time_ms)
    call.out.line(f"keys that changed between {start} and {end}: {sum(map(len, revert.keys.values())):,}")
    would = "would be " if is_dry else ""
    words = {
        "put": f"{would}put back",
        "deleted": f"{would}deleted",
        "unchanged": "already as before",
        "expired": "expired since",
        "left_alone": "left alone (written later)",
        "expiry_unknown": "left alone (its refreshes are not saved)",
    }
    counts = {name: Counter(dict.fromkeys(words, 0)) for name in changed}
    named: list[dict[str, object]] = []

    async def run(db: Client) -> None:
        for name in changed:
            async for key, outcome in revert.run(db, name, is_dry):
                counts[name][outcome] += 1
                if outcome in ("left_alone", "expiry_unknown") or (is_dry and outcome in ("put", "deleted")):
                    call.out.line(f"{words[outcome]}: {show(key)}")
                    if call.out.as_json:
                        named.append({"keyspace": name, "key": key, "outcome": outcome})
            shown = [outcome for outcome in words if counts[name][outcome] or outcome != "expiry_unknown"]
            call.out.line(f"keyspace {name}: {', '.join(f'{counts[name][o]:,} {words[o]}' for o in shown)}")

    try:
        await call.with_client(run, PATIENT)
    except BaseException:
        if done := sum(own["put"] + own["deleted"] for own in counts.values() if not is_dry):
            call.out.warning(f"{done:,} keys are back so far: repeat the command with the same times for the others")
        raise
    call.out.document({"time": start, "until": end, "dry_run": is_dry, "keyspaces": counts, "keys": named})
