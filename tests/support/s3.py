"""An S3 server for tests: SeaweedFS if its program `weed` is on the PATH, and moto otherwise."""

from __future__ import annotations

import asyncio
import json
import shutil
import socket
import sys
from contextlib import ExitStack, asynccontextmanager
from typing import TYPE_CHECKING

import pyarrow.fs

from tests.support.cluster import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

KEY, SECRET = "test-key", "test-secret"


def _free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [server.getsockname()[1] for server in servers]


def _command(folder: Path, port: int, others: list[int]) -> list[str]:
    if not (weed := shutil.which("weed")):
        return [sys.executable, "-m", "moto.server", "--host=127.0.0.1", f"--port={port}"]
    credentials = [{"accessKey": KEY, "secretKey": SECRET}]
    user = {"name": "test", "credentials": credentials, "actions": ["Admin"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [user]}))
    names = [f"{part}.port{kind}" for part in ("master", "volume", "filer") for kind in ("", ".grpc")]
    return [
        weed,
        "server",
        f"-dir={folder}",
        "-ip=127.0.0.1",
        "-master.volumeSizeLimitMB=64",
        "-s3",
        f"-s3.port={port}",
        f"-s3.config={folder}/s3.json",
        *[f"-{name}={other}" for name, other in zip([*names, "s3.port.grpc"], others, strict=True)],
    ]


@asynccontextmanager
async def s3_server(folder: Path, bucket: str) -> AsyncIterator[dict[str, str]]:
    """Run a server with an empty bucket. Yield the environment variables that lead to it."""
    port, *others = _free_ports(8)
    with (folder / "s3.log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            *_command(folder, port, others), stdout=log, stderr=log, cwd=folder
        )
    url = f"http://127.0.0.1:{port}"
    fs = pyarrow.fs.S3FileSystem(
        access_key=KEY,
        secret_key=SECRET,
        region="us-east-1",
        endpoint_override=url,
        allow_bucket_creation=True,
        retry_strategy=pyarrow.fs.AwsStandardS3RetryStrategy(1),
    )

    async def has_bucket() -> bool:
        assert process.returncode is None, (folder / "s3.log").read_text()[-2000:]
        try:
            await asyncio.to_thread(fs.create_dir, bucket)
        except OSError:
            return False
        return True

    try:
        await until(has_bucket)
        yield {
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_REGION": "us-east-1",
            "AWS_ENDPOINT_URL": url,
        }
    finally:
        process.kill()
        await process.wait()
