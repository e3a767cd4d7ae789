"""A client of the console without a browser. It sends exactly the bytes that a test names."""

from __future__ import annotations

import asyncio
import json
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode, urlsplit

from tests.support.command import DEADLINE_S

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping
    from ssl import SSLContext

MARK = {"x-bus-kv-console": "1"}


@dataclass
class Response:
    status: int
    headers: dict[str, str]
    reader: asyncio.StreamReader
    body: bytes = b""

    async def until(self, feed: str, condition: Callable[[Any], object] = bool) -> Any:
        """Read an event stream until a value of the feed satisfies the condition, and return that value.

        Errors are skipped, because a request may time out on a busy machine and the feed then starts again.
        """
        return await self._next(feed, lambda value: "error" not in value and condition(value))

    async def error(self, feed: str) -> dict[str, str]:
        """Return the next error of a feed that a retry would not mend."""

        def is_final(value: Any) -> bool:
            return "error" in value and value["error"]["code"] != "SHARD_UNAVAILABLE"

        error: dict[str, str] = (await self._next(feed, is_final))["error"]
        return error

    async def _next(self, feed: str, condition: Callable[[Any], object]) -> Any:
        value = None
        try:
            async with asyncio.timeout(DEADLINE_S):
                async for line in self.reader:
                    if line.startswith(b'data: {"%b"' % feed.encode()):
                        value = json.loads(line[6:])[feed]
                        if condition(value):
                            return value
        except TimeoutError:
            raise AssertionError(f"the latest value of {feed}: {str(value)[:3000]}") from None
        raise AssertionError(f"the stream has ended after {str(value)[:3000]}")


@dataclass
class Http:
    url: str
    headers: dict[str, str] = field(default_factory=dict)
    tls: SSLContext | None = None

    @asynccontextmanager
    async def open(
        self, path: str, headers: Mapping[str, str] | None = None, method: str = "GET", body: bytes = b""
    ) -> AsyncIterator[Response]:
        """Send a request and yield the head of the response. HTTP/1.0 spares us chunks."""
        url = urlsplit(self.url)
        fields = {"host": url.netloc, "content-length": len(body), **self.headers, **(headers or {})}
        head = [f"{method} {path} HTTP/1.0", *[f"{name}: {text}" for name, text in fields.items()]]
        reader, writer = await asyncio.open_connection(url.hostname, url.port, ssl=self.tls, limit=1 << 24)
        try:
            writer.write("\r\n".join([*head, "", ""]).encode() + body)
            received = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), DEADLINE_S)
            status, *lines = received.decode().strip().split("\r\n")
            pairs = [line.partition(": ") for line in lines]
            yield Response(int(status.split()[1]), {n.lower(): v for n, _, v in pairs}, reader)
        finally:
            writer.transport.abort()

    async def get(
        self, path: str, headers: Mapping[str, str] | None = None, method: str = "GET", body: bytes = b""
    ) -> Response:
        """Return a whole response, or only the head of an event stream."""
        async with self.open(path, headers, method, body) as response:
            if size := response.headers.get("content-length"):
                reading = response.reader.readexactly(int(size))
                response.body = await asyncio.wait_for(reading, DEADLINE_S)
        return response

    async def post(self, action: str, **fields: Any) -> Any:
        """Send an action as the page does, and return its result."""
        response = await self.get(f"/api/{action}", MARK, "POST", json.dumps(fields).encode())
        return json.loads(response.body)

    async def final(self, action: str, **fields: Any) -> Any:
        """Send an action again while a busy cluster refuses it for now."""
        async with asyncio.timeout(DEADLINE_S):
            while True:
                result = await self.post(action, **fields)
                if result.get("error", {}).get("code") not in ("SHARD_UNAVAILABLE", "OVERLOADED"):
                    return result
                await asyncio.sleep(0.1)

    @asynccontextmanager
    async def events(self, feeds: str = "", **parameters: str) -> AsyncIterator[Response]:
        async with self.open(f"/api/events?{urlencode({'feeds': feeds, **parameters})}") as stream:
            assert stream.status == 200
            yield stream

    async def shown(self, feed: str, condition: Callable[[Any], object] = bool, /, **parameters: str) -> Any:
        """Open a page, and return the first value of the feed that satisfies the condition."""
        async with self.events(feed, **parameters) as stream:
            return await stream.until(feed, condition)
