"""Requests to the HTTP port of a node or coordinator."""

import asyncio
import urllib.error
import urllib.request

from tests.support.cluster import until


async def probe(port: int, path: str) -> tuple[int, str]:
    """Return the status and the body. The status is 0 if nothing listens."""

    def get() -> tuple[int, str]:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=30) as reply:
                return reply.status, reply.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()
        except OSError as error:
            return 0, str(error)

    return await asyncio.to_thread(get)


async def until_probe(port: int, path: str, status: int = 200, says: str = "") -> None:
    async def matches() -> bool:
        found, text = await probe(port, path)
        return found == status and says in text

    await until(matches)
