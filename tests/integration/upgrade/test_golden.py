"""The present tree reads and writes each of its formats as the golden files show (docs/contributing.md)."""

from __future__ import annotations

import json
import shutil
from typing import TYPE_CHECKING, Any

import cbor2
import pytest

from bus_kv.protocol.format import FIRST_RELEASES, FORMAT, FORMAT_OLDEST
from bus_kv.protocol.messages.base import decode, to_wire
from tests.integration.upgrade.golden import contents, folder_of
from tests.integration.upgrade.samples import CHANNELS, samples, shapes
from tests.support.cluster import cluster_on

if TYPE_CHECKING:
    from pathlib import Path

KEYED_BY_ID = (
    "keyspaces",
    "staged",
    "groups",
    "shards",
    "nodes",
    "merged",
    "incarnations",
    "to",
    "seen",
    "ranges",
    "details",
    "queue_weights",
)
"""Fields whose value may be a dictionary that is not a record."""

DROPPED_FIELD = "wants_relays"
"""An optional field of the heartbeats of format 2. Without it, a node of 0.3.0 forwards requests, as it does anyway."""


@pytest.fixture(params=range(FORMAT_OLDEST, FORMAT + 1))
def format(request: pytest.FixtureRequest) -> int:
    return int(request.param)


def golden(format: int, name: str) -> dict[str, str]:
    path = folder_of(format) / name
    assert path.exists(), "a new format needs golden files: python -m tests.integration.upgrade.golden"
    document: dict[str, str] = json.loads(path.read_text())
    return document


def golden_bytes(format: int, name: str) -> dict[str, bytes]:
    return {key: bytes.fromhex(text) for key, text in golden(format, name).items()}


def only_fields_of(old: Any, new: Any) -> Any:
    """Return `new` without the named fields that `old` lacks."""
    if isinstance(old, dict) and isinstance(new, dict):
        return {name: only_fields_of(old[name], new[name]) for name in new if name in old}
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        return [*map(only_fields_of, old, new)]
    return new


def with_future_fields(value: Any, is_record: bool = True) -> Any:
    """Add an unknown field to every record, as a newer release may."""
    if isinstance(value, list):
        return [*map(with_future_fields, value)]
    if not isinstance(value, dict):
        return value
    inner = {name: with_future_fields(own, not is_record or name not in KEYED_BY_ID) for name, own in value.items()}
    return inner | ({"future": 1} if is_record else {})


def test_the_format_names_its_first_release(format: int) -> None:
    assert format in FIRST_RELEASES


def test_the_golden_bytes_are_still_written(format: int) -> None:
    present, stored = samples(format), golden_bytes(format, "samples.json")
    assert present.keys() == stored.keys()
    for name, (written, _, _, named) in present.items():
        if named is None:
            assert written == stored[name], name
        else:
            old = named(stored[name])
            if name.startswith("heartbeat"):
                old.pop(DROPPED_FIELD, None)
            assert only_fields_of(old, named(written)) == old, name


def test_the_golden_bytes_are_still_read(format: int) -> None:
    present = samples(format)
    for name, body in golden_bytes(format, "samples.json").items():
        assert present[name].read(body) == present[name].value, name
    for name, body in golden_bytes(format, "messages.json").items():
        channel, _, kind = name.rpartition(" ")
        assert to_wire(decode(body, CHANNELS[channel]))["type"] == kind


def test_unknown_fields_of_a_newer_release_are_ignored(format: int) -> None:
    for name, (written, read, value, named) in samples(format).items():
        if named is not None and name != "batch reply":
            newer = with_future_fields(named(written))
            body = json.dumps(newer).encode() if named is json.loads else cbor2.dumps(newer)
            assert read(body) == value, name
    for name, body in golden_bytes(format, "messages.json").items():
        own, newer = CHANNELS[name.rpartition(" ")[0]], with_future_fields(cbor2.loads(body))
        known = to_wire(decode(body, own))
        assert only_fields_of(known, to_wire(decode(cbor2.dumps(newer), own))) == known, name


def test_messages_and_tables_keep_their_shapes(format: int, tmp_path: Path) -> None:
    stored, present = golden(format, "shapes.json"), shapes(tmp_path)
    # A refusal of SQL always has a reason, but it is read like any other "reply refused".
    stored = {path: text for path, text in stored.items() if not path.startswith("sql reply refused")}
    stored.pop(f"heartbeat.{DROPPED_FIELD}", None)
    assert {path: present.get(path) for path in stored} == stored
    # A newer format may add cases, such as a type of message, because it uses them only after the upgrade.
    allowed = ("optional",) if format == FORMAT else ("optional", "case")
    added = [
        f"{path}: {text}"
        for path, text in present.items()
        if path not in stored
        and ("." not in path or path.rpartition(".")[0] in stored)
        and not text.startswith(allowed)
    ]
    assert added == [], f"a release that has only format {format} would not understand these"


async def test_a_node_serves_the_golden_data_directory(format: int, nats_url: str, tmp_path: Path) -> None:
    await assert_is_served(folder_of(format) / "data.zip", format, nats_url, tmp_path)


async def test_a_node_serves_rows_and_log_entries_of_format_1(nats_url: str, tmp_path: Path) -> None:
    """Release 0.2.0 wrote this directory. Release 0.3.0 finished its upgrade, converted the state, and was killed."""
    await assert_is_served(folder_of(2).with_name("1-upgraded-to-2.zip"), 2, nats_url, tmp_path)


async def assert_is_served(archive: Path, format: int, nats_url: str, tmp_path: Path) -> None:
    shutil.unpack_archive(archive, tmp_path)
    async with cluster_on(nats_url, tmp_path, nodes=0) as cluster:
        cluster.start_node("n1", data=tmp_path / "n1")
        cluster.start_coordinator()  # it restores the map from the node
        await cluster.wait_healthy()
        assert (await cluster.bus.ok("map"))["format"] == format
        assert await contents(cluster) == json.loads((tmp_path / "expected.json").read_text())
        assert (await cluster.until_ok("incr", key="z/counter"))["value"] == "3"
        await cluster.admin("upgrade", finish=True)
        await cluster.wait_healthy()
        assert (await cluster.until_ok("incr", key="z/counter"))["value"] == "4"
        before = await contents(cluster)
        cluster.restart("n1")
        await cluster.wait_healthy()
        assert await contents(cluster) == before
