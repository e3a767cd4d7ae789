"""The ASGI application. A page reads *feeds* from one event stream, and posts *actions*."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, get_type_hints

import msgspec
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from bus_kv.errors import BusKVError, Forbidden, Internal, MalformedRequest, UnknownVerb
from observability.console import data, feeds, plans, sql
from observability.console.state import Console

log = logging.getLogger("bus_kv.console")

FEEDS: dict[str, Callable[[Console, Mapping[str, str]], AsyncIterator[Any]]] = {
    "cluster": feeds.cluster,
    "shards": feeds.shards,
    "load": feeds.load,
    "keys": data.keys,
    "key": data.key,
    "views": sql.views,
}
"""A feed yields the whole of its part of the page, each time that it changes."""
ACTIONS: dict[str, Callable[[Console, Any], Awaitable[Any]]] = {
    "sql": sql.run,
    "csv": sql.export,
    "plan": plans.show,
    "run": plans.run,
    "write": data.write,
}
"""The annotation of an action's parameter `body` is the schema of its request."""
READING_ACTIONS = ("sql", "csv", "plan")
BODY_BYTES_MAX = 64 << 20
RETRY_S = 2.0


def application(console: Console) -> Starlette:
    async def events(request: Request) -> Response:
        stream = _stream(console, request.query_params)
        headers = {"x-accel-buffering": "no"}  # nginx would hold the events back
        return StreamingResponse(stream, media_type="text/event-stream", headers=headers)

    async def action(request: Request) -> Response:
        try:
            result, status = await _act(console, request), 200
        except Exception as error:
            # A refusal by the cluster is a normal answer. Browsers would log any other status as an error.
            is_misuse = isinstance(error, Forbidden | UnknownVerb | msgspec.DecodeError)
            result = _failure(error)
            status = 200 if not is_misuse else getattr(error, "status", 400)
        return Response(msgspec.json.encode(result), status, media_type="application/json")

    return Starlette(
        routes=[
            Route("/api/events", events),
            Route("/api/{action}", action, methods=["POST"]),
            Mount("/", StaticFiles(directory=Path(__file__).with_name("static"), html=True)),
        ]
    )


async def _act(console: Console, request: Request) -> Any:
    name = request.path_params["action"]
    if name not in ACTIONS:
        raise UnknownVerb(f"the actions are {', '.join(ACTIONS)}")
    if console.is_read_only and name not in READING_ACTIONS:
        raise Forbidden("this console is read-only: start it without --read-only")
    body = bytearray()
    async for piece in request.stream():
        body += piece
        if len(body) > BODY_BYTES_MAX:
            raise MalformedRequest("the request is too large")
    schema = get_type_hints(ACTIONS[name])["body"]
    return await ACTIONS[name](console, msgspec.json.decode(body, type=schema))


async def _stream(console: Console, parameters: Mapping[str, str]) -> AsyncIterator[bytes]:
    """Merge the feeds of a page into one stream, because a browser opens only six connections to a server."""
    events = asyncio.Queue[bytes](1)  # a slow reader slows its feeds down

    async def follow(name: str) -> None:
        async def send(value: Any) -> None:
            await events.put(b"data: %b\n\n" % msgspec.json.encode({name: value}))

        while True:
            try:
                async for value in FEEDS[name](console, parameters):
                    await send(value)
                return
            except Exception as error:
                await send(_failure(error))
            await asyncio.sleep(RETRY_S)

    wanted = FEEDS.keys() & {"cluster", *parameters.get("feeds", "").split(",")}
    tasks = [asyncio.create_task(follow(name)) for name in wanted]
    try:
        yield b"retry: 1000\n\n"
        while True:
            yield await events.get()
    finally:
        for task in tasks:
            task.cancel()


def _failure(error: Exception) -> dict[str, dict[str, str]]:
    if isinstance(error, msgspec.DecodeError):
        error = MalformedRequest(str(error))
    if not isinstance(error, BusKVError):
        log.debug("a request has failed", exc_info=error)
        error = Internal(f"{error!r}: start the console with BUS_KV_LOG=debug for details")
    return {"error": {"code": error.code, "message": error.message}}
