"""The examples in README.md and docs/reference/requests.md produce the documented output."""

import asyncio
import json
import os
import re
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import Cluster, cluster_on, until

ROOT = Path(__file__).parents[3]
README = (ROOT / "README.md").read_text()
PYTHON, BLOCKING, WORKER, JOB_QUEUE = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
URL = '"nats://127.0.0.1:4222"'


VARYING = ("node", "time", "request_id", "state", "from")


def without_varying(reply: Any) -> Any:
    """Return a reply without the fields that differ between runs."""
    if isinstance(reply, dict):
        varying = (*VARYING, "cursor") if "changes" in reply else VARYING  # it is abbreviated
        return {k: without_varying(v) for k, v in reply.items() if k not in varying}
    return [without_varying(item) for item in reply] if isinstance(reply, list) else reply


async def check_requests(cluster: Cluster, document: str) -> None:
    shown = re.findall(r"^\$ nats req bkv\.([\w.]+) '(.*)' --raw\n(\{.*\})$", document, re.MULTILINE)
    assert len(shown) >= 4
    for verb, body, expected in shown:
        reply = await cluster.bus.ask_raw(verb, body.encode())
        assert without_varying(reply.fields) == without_varying(json.loads(expected))


async def test_examples_of_requests_md(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path) as cluster:
        await check_requests(cluster, (ROOT / "bus_kv" / "docs/reference/requests.md").read_text())


async def test_examples(nats_url: str, tmp_path: Path) -> None:
    async with cluster_on(nats_url, tmp_path / "cluster") as cluster:
        await check_requests(cluster, README)
        # The folder that `git clone` makes must not be taken for the package.
        (tmp_path / "bus_kv").mkdir()
        assert URL in PYTHON
        example = PYTHON.replace(URL, f'"{cluster.url}", root="{cluster.root}"')
        assert await run(example, tmp_path) == ("fruit\nb'apple' b'red fruit'\n", "")
        worker = WORKER.replace(URL, f'"{cluster.url}", root="{cluster.root}"')
        assert await run(worker, tmp_path) == ("put b'eu.order-17' paid\n", "")


def test_the_job_queue_is_the_worker_that_test_client_faults_runs() -> None:
    assert JOB_QUEUE in (ROOT / "clients" / "worker.py").read_text()


@pytest.mark.usefixtures("nats_binary")
async def test_the_example_that_blocks_leaves_nothing_behind(tmp_path: Path) -> None:
    shown = re.findall(r"^print\(.*\)  # (.*\n)", BLOCKING, re.MULTILINE)
    assert await run(BLOCKING, tmp_path) == ("".join(shown), "")

    async def is_clean() -> bool:
        return not [*tmp_path.iterdir()]

    await until(is_clean)


async def run(example: str, folder: Path) -> tuple[str, str]:
    """Run a program in the folder. Return its stdout and stderr."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        example,
        cwd=folder,
        env={**os.environ, "TMPDIR": str(folder)},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    out, err = await process.communicate()
    return out.decode(), err.decode()
