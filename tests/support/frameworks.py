"""What the tests of the adapters share. It imports no framework."""

import asyncio
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from tests.support.cluster import Cluster
from tests.support.command import DEADLINE_S, REPOSITORY, environment


def url_of(cluster: Cluster, keyspace: str = "default", scheme: str = "nats") -> str:
    """Return an adapter's URL. Its timeout is long, because a busy machine can stall for seconds."""
    return f"{cluster.url.replace('nats', scheme, 1)}/{keyspace}?root={cluster.root}&timeout_s={DEADLINE_S}"


@asynccontextmanager
async def python_process(
    *arguments: str, env: Mapping[str, str], cwd: Path = REPOSITORY, pass_fds: tuple[int, ...] = ()
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run Python with a pipe for its stdout. At the end, kill it and its children."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *arguments,
        cwd=cwd,
        env=environment(env),
        stdout=asyncio.subprocess.PIPE,
        start_new_session=True,
        pass_fds=pass_fds,
    )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.communicate()


@asynccontextmanager
async def gunicorn(app: str, *options: str, env: Mapping[str, str], cwd: Path = REPOSITORY) -> AsyncIterator[str]:
    """Serve an application with three workers, which are forked after it has loaded. Yield its URL.

    The socket listens at once, so a request waits until a worker is ready.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener:
        fixed = ("--preload", "--workers=3", "--timeout=0", "--no-control-socket", f"--bind=fd://{listener.fileno()}")
        port = listener.getsockname()[1]
        async with python_process(
            "-m", "gunicorn", *fixed, *options, app, env=env, cwd=cwd, pass_fds=(listener.fileno(),)
        ):
            listener.close()  # so that requests fail if the application does not load
            yield f"http://127.0.0.1:{port}"
