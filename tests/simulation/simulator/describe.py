"""Readable descriptions of messages and disk operations, for traces."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bus_kv.errors import BusKVError
from bus_kv.protocol.batch import decode_batch
from bus_kv.protocol.codec import decode_body, decode_cbor, unshaped
from bus_kv.protocol.entry import DISCARDED, OPENING, RANGES, decode_entry
from bus_kv.protocol.operations import KIND_NAMES

if TYPE_CHECKING:
    from bus_kv.core.disk import Append
    from bus_kv.protocol.shard_map import ShardMap


def describe_message(subject: str, body: bytes) -> str:
    """Describe the receiver and the content of a message in one line."""
    try:
        fields = decode_cbor(body) if body[:1] != b"{" else decode_body(body)[1]
    except BusKVError:
        return f"-> {subject}"
    return f"-> {_to(subject)}: {_content(subject, fields)}"


def _to(subject: str) -> str:
    tokens = subject.split(".")
    if tokens[0] == "_INBOX":
        return tokens[1]
    if tokens[-1] == "inbox":
        return tokens[-2]
    return ".".join(tokens[1:])


def _content(subject: str, fields: dict[str, Any]) -> str:
    kind = fields.get("type")
    if kind in _DESCRIBE:
        return _DESCRIBE[kind](fields)
    if "requests" in fields:
        return "; ".join(f"{r.get('group') or r['shard']}: {_content(subject, r)}" for r in fields["requests"])
    if "answers" in fields:
        return "; ".join(_content(subject, answer) for answer in fields["answers"])
    if isinstance(fields.get("batch"), bytes):
        batch = decode_batch(fields["batch"])
        names = [KIND_NAMES[k] for k in batch.kinds]
        operations = [f"{n} {_text(k)}" for n, k in zip(names, batch.keys, strict=True)]
        epoch = f" (epoch {fields['epoch']})" if "epoch" in fields else ""
        return f"{', '.join(operations)} at {batch.consistency.upper()}{epoch}"
    if "batch" in fields:
        return f"outcomes {[*fields['batch']['outcomes']]} seqs {fields['batch']['seqs']}"
    if "receipt" in fields:
        return f"state of receipt {_position(fields['receipt'])}? (epoch {fields['epoch']})"
    if "code" in fields:
        return f"{fields['code']}: {fields['message']}"
    if subject.endswith("event.map"):
        states = [*map(_group, fields["groups"])]
        states += map(_shard, fields["shards"])
        states += [f"{id} is gone" for id in fields["removed"] + fields["removed_groups"]]
        nodes = [f"{node['id']} {node['state']}" for node in fields["nodes"]]
        return f"map {fields['map_version']}: {'; '.join(states + nodes)}"
    if "event.failover" in subject or "event.operation" in subject:
        return str(fields.get("state", f"{fields.get('node')} truncates its log"))
    return kind or ""


def describe_map(known: ShardMap) -> str:
    """Describe the groups of a map, and the shards that are changing."""
    fields = unshaped(known.public())
    shards = [shard for shard in fields["shards"] if "change" in shard or "to" in shard]
    return "; ".join([*map(_group, fields["groups"]), *map(_shard, shards)])


def _group(fields: dict[str, Any]) -> str:
    learners = f" learner {' '.join(fields['learners'])}" if fields["learners"] else ""
    roles = f"primary {fields['primary']} members {' '.join(fields['members'])}{learners}"
    return f"{fields['id']} {fields['state']} epoch {fields['epoch']} {roles}"


def _shard(fields: dict[str, Any]) -> str:
    route = "".join(f", {name} {fields[name]}" for name in ("taker", "to") if fields.get(name))
    return f"{fields['id']} {fields.get('change', 'ok')} in {fields['group']}{route}"


def _append(fields: dict[str, Any]) -> str:
    previous = _position(fields["previous"])
    rest = f"commit {fields['commit']} round {fields['round']}"
    if not fields["entries"]:
        return f"epoch {fields['epoch']}, the log ends at {previous}, {rest}"
    entries = [decode_entry(body) for body in fields["entries"]]
    return f"epoch {fields['epoch']}, after {previous}: {', '.join(map(_entry, entries))}; {rest}"


def _entry(entry: Any) -> str:
    kind = entry.records[0].kind
    if kind == DISCARDED:
        return f"entry {entry.first} of epoch {entry.epoch}: rolled-back writes"
    if kind == RANGES:
        return f"entry {entry.first} of epoch {entry.epoch}: {_change(entry.records[0].header)}"
    if kind == OPENING:
        return f"opening entry {_position((entry.epoch, entry.last))}"
    span = f"{entry.first}" if entry.first == entry.last else f"{entry.first}–{entry.last}"
    return f"entry {span} of epoch {entry.epoch}"


def _text(key: bytes) -> str:
    return repr(key)[2:-1]


def _change(change: Any) -> str:
    version, lose, gain, (number, donor, recipient, *_) = change
    handed = f" (handoff {number} from {donor} to {recipient})" if number else ""
    return f"by map {version} lose {[*lose]}, gain {[*gain]}{handed}"


def _ranges(fields: dict[str, Any]) -> str:
    if "change" in fields:
        return f"{fields['group']}: {_change(fields['change'])}"
    return f"by map {fields['version']} it has {fields['ranges']}"


def _position(position: Any) -> str:
    return f"({position[0]}, {position[1]})"


def _notices(fields: dict[str, Any]) -> str:
    return "; ".join(map(_answer, fields["items"]))


def _answer(item: dict[str, Any]) -> str:
    if item["type"] == "read_index":
        return f"still epoch {item['epoch']}? round {item['round']}"
    if item["type"] == "ack":
        return f"{item['node']} matches up to {item['match']}, round {item['round']}"
    return "here I am" if item["type"] == "here" else f"refused, promised {item['promised'][0]}"


def _rolled_back(fields: dict[str, Any]) -> str:
    if "entries" in fields:
        return f"{len(fields['entries'])} entries were truncated"
    return f"rolled back: {', '.join(map(_position, fields['versions']))}"


def _seal(fields: dict[str, Any]) -> str:
    record = fields["record"]
    last = record["last_active"]
    return f"seal epoch {record['epoch']} (last active: epoch {last['epoch']})"


_DESCRIBE: dict[Any, Any] = {
    "append": _append,
    "notices": _notices,
    "seal": _seal,
    "ranges": _ranges,
    "part": lambda f: f"it has detached range {f['handed'][0]}" if "handed" in f else f"detached range {f['number']}?",
    "sealed": lambda f: (
        f"sealed epoch {f['epoch']}, the log ends at {_position(f['last'])}"
        + (f", {f['lease_rest_ms']} ms of a read lease are left" if "lease_rest_ms" in f else "")
    ),
    "open": lambda f: f"open epoch {f['record']['epoch']}, newest log {_position(f['best'])} at {f['source'][0]}",
    "opened": lambda f: f"epoch {f['epoch']} is open",
    "active": lambda f: f"epoch {f['record']['epoch']} is ACTIVE",
    "fetch": lambda f: f"fetch the entries after {_position(f['after'])}",
    "entries": lambda f: f"{len(f['entries'])} entries, the log ends at {_position(f['last'])}",
    "elsewhere": lambda f: f"no entry ends there; the previous one is {_position(f['have'])}",
    "trimmed": lambda f: "the log begins after that",
    "rolled_back": _rolled_back,
    "noted": lambda f: f"{len(f['lost'])} of them were rolled back",
    "refused": lambda f: f"refused: {f['reason']}",
}


def describe_append(append: Append) -> list[str]:
    """Return one line for each row that became durable."""
    lines: list[str] = []
    for row in append.entries:
        if hasattr(row, "body"):
            lines.append(f"durable: {_entry(decode_entry(row.body))}")
        else:
            lines.append(f"durable: truncation after seq {row.last}")
    lines += [f"durable: promise of epoch {r.promised_epoch}" for r in append.replicas]
    return lines
