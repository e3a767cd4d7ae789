"""Every setting of a keyspace passes from the client to the map, and the records keep the order of their fields."""

from typing import Any

import pytest
from msgspec import Struct

from bus_kv.client.admin import Administration
from bus_kv.errors import MalformedRequest
from bus_kv.protocol import admin
from bus_kv.protocol.admin_replies import KeyspaceAtCut
from bus_kv.protocol.codec import unshaped
from bus_kv.protocol.settings import KEYSPACE_SETTINGS, LIMITS, PublicKeyspace
from bus_kv.protocol.shard_map import Keyspace, from_document, to_document
from bus_kv.tools.backup.folder import Saved
from bus_kv.tools.load.dump import DumpedKeyspace
from coordinator.admin.fields import keyspace_settings
from tests.support.maps import a_group, a_map
from tests.support.settings import example_of

REQUESTS: dict[str, type[admin.SettingsRequest]] = {
    "config": admin.ConfigRequest,
    "create_keyspace": admin.CreateKeyspaceRequest,
    "stage_keyspace": admin.StageKeyspaceRequest,
}


class OneKeyspace(Administration):
    """A client that applies its own requests, and passes the result through the document of the map store."""

    stored = Keyspace()

    async def admin(self, verb: str, fields: dict[str, Any], *, timeout_s: float | None = None) -> dict[str, Any]:
        changed = keyspace_settings(admin.admin_request(verb, REQUESTS[verb], fields), self.stored, a_map(a_group()))
        self.stored = from_document(to_document(a_map(a_group(), keyspace=changed))).keyspaces["default"]
        return {"keyspace": "k", **unshaped(self.stored.public()), "shards": []}

    call = admin


@pytest.mark.parametrize("name", KEYSPACE_SETTINGS)
async def test_a_new_keyspace_takes_the_setting(name: str) -> None:
    db, value = OneKeyspace(), example_of(name)
    assert getattr(db.stored, name) != value
    await db.stage_keyspace("k", **{name: value})
    assert getattr(db.stored, name) == value
    assert getattr(await OneKeyspace().create_keyspace("k", **{name: value}), name) == value


@pytest.mark.parametrize("name", LIMITS)
async def test_a_limit_is_removed_and_the_others_stay(name: str) -> None:
    db, limits = OneKeyspace(), {each: example_of(each) for each in LIMITS}
    assert (await db.configure_keyspace("k", **limits)).limits() == limits
    assert (await db.configure_keyspace("k", **{name: None})).limits() == limits | {name: None}


@pytest.mark.parametrize("name", KEYSPACE_SETTINGS)
async def test_a_refusal_names_the_setting(name: str) -> None:
    allowed = KEYSPACE_SETTINGS[name][1].allowed
    wrong = [{"a": 1}, *[bound + step for bound, step in ((allowed.ge, -1), (allowed.le, 1)) if bound is not None]]
    for value in wrong if name in LIMITS else [*wrong, None]:
        with pytest.raises(MalformedRequest, match=f"{name} must be {allowed.description}"):
            await OneKeyspace().admin("config", {name: value})


@pytest.mark.parametrize(
    ("record", "before", "after"),
    [
        (Keyspace, "number is_deleted identity staging is_restored min_copies", ""),
        (PublicKeyspace, "min_copies", ""),
        (KeyspaceAtCut, "min_copies", "shards split_at restored cursor"),
        (DumpedKeyspace, "shards", ""),
        (Saved, "shards split_at cursor files previous base chain", "history"),
    ],
)
def test_inheritance_gives_the_released_order_of_fields(record: type[Struct], before: str, after: str) -> None:
    expected = ("policy", "replication_factor", "consistency", *before.split(), *LIMITS, *after.split())
    assert record.__struct_fields__ == expected
