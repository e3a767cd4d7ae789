"""A client retries a request while a paused node still holds the first copy."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from tests.support.command import DEADLINE_S

if TYPE_CHECKING:
    from tests.support.cluster import Cluster


DELETE_PREFIX = {"op": "delete_prefix", "prefix": "late"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("verb", "fields", "is_done"),
    [
        ("delete", {"key": "late"}, lambda reply: reply["found"]),
        ("batch", {"ops": [DELETE_PREFIX]}, lambda reply: reply["results"][0]["deleted"]),
    ],
    ids=["delete", "delete_prefix"],
)
async def test_a_late_copy_does_not_delete_what_was_written_since(
    cluster: Cluster, verb: str, fields: dict[str, Any], is_done: Any
) -> None:
    cluster.pause("n2")
    client, id = cluster.bus.client, "client:1"
    replies = await client.subscribe(client.new_inbox())
    body = json.dumps({**fields, "request_id": id}).encode()
    await client.publish(f"{cluster.root}.node.n2.verb.{verb}", body, reply=replies.subject)
    repeated = await cluster.until_ok(f"node.n1.verb.{verb}", **fields, request_id=id)
    assert not is_done(repeated)
    await cluster.until_ok("node.n1.verb.put", key="late", value="acknowledged")
    cluster.resume("n2")
    late = json.loads((await replies.next_msg(DEADLINE_S)).data)
    assert late.get("results", [late])[0].get("code") == "OUTCOME_UNKNOWN" or not is_done(late)
    assert (await cluster.until_ok("get", key="late")).get("value") == "acknowledged"
