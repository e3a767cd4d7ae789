"""Every member that counts for an acknowledgement has fsynced before it, as strace shows."""

from contextlib import AsyncExitStack
from pathlib import Path

from tests.support.cluster import cluster_on
from tests.support.replicas import NO_DETECTION, NODES
from tests.support.strace import Trace, traced

COUNTED = {"one": 1, "quorum": 2, "all": 3}
PUTS = 10


async def test_every_counted_member_has_fsynced_before_the_acknowledgement(nats_url: str, tmp_path: Path) -> None:
    puts: list[tuple[bytes, int, int]] = []
    async with cluster_on(nats_url, tmp_path, nodes=3, **NO_DETECTION) as cluster, AsyncExitStack() as stack:
        traces = {
            node: await stack.enter_async_context(traced(cluster.pid(node), tmp_path / f"{node}.strace"))
            for node in NODES
        }
        async with cluster.client() as db:
            assert await cluster.primary() == "n1"
            for level, counted in COUNTED.items():
                for i in range(PUTS):
                    value = f"value-{level}-{i}".encode()
                    receipt = await db.put("key", value, consistency=level)
                    assert receipt.version is not None
                    await receipt.all()
                    puts.append((value, receipt.version[1], counted))
    for put in puts:
        assert_in_order(traces, *put)


def assert_in_order(traces: dict[str, Trace], value: bytes, seq: int, counted: int) -> None:
    primary, *followers = (traces[node] for node in NODES)
    answered = primary.replied_at(seq)
    assert primary.append_of(value) < primary.durable_at(value) <= answered
    for follower in followers:
        assert follower.append_of(value) < follower.durable_at(value) <= follower.matched_at(seq)
    durable = [trace for trace in traces.values() if trace.durable_at(value) <= answered]
    assert len(durable) >= counted, value
