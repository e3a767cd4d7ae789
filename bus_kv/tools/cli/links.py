"""`bus-kv links`: cuts and mends the links between the regions of `bus-kv up --regions`."""

from __future__ import annotations

from typing import Annotated

import typer

from bus_kv.errors import from_body
from bus_kv.local.regions import LinksReply, LinksRequest, links_subject
from bus_kv.protocol.codec import decode_body, encode_json, shaped, unshaped
from bus_kv.runtime.nats_bus import BusError, NatsBus
from bus_kv.runtime.process import UNREACHABLE
from bus_kv.tools.cli.command import NATS_DEADLINE_S, Call, CommandFailed


async def links_list(call: Call) -> None:
    """List the links between the regions, with their round trips.

    - `bus-kv links list`
    """
    await _send(call, LinksRequest())


async def links_cut(
    call: Call, regions: Annotated[list[str], typer.Argument(metavar="REGION [REGION]", show_default=False)]
) -> None:
    """Cut one region off, or cut the link between two regions.

    The link stalls, as in a real outage. The processes of the region keep running, and its clients still reach them.

    - `bus-kv links cut eu`
    - `bus-kv links cut eu ap`
    """
    await _send(call, LinksRequest(cut=tuple(regions)))


async def links_mend(call: Call) -> None:
    """Mend all links.

    - `bus-kv links mend`
    """
    await _send(call, LinksRequest(mend=True))


async def _send(call: Call, request: LinksRequest) -> None:
    options = call.options
    bus = NatsBus(options)
    await bus.open(NATS_DEADLINE_S)
    try:
        body = await bus.request(links_subject(options.root), encode_json(unshaped(request)), NATS_DEADLINE_S)
    except BusError:
        problem = f"no cluster of `bus-kv up --regions` answers at {options.addresses}: start one, or check --nats"
        raise CommandFailed("UNREACHABLE", problem, UNREACHABLE) from None
    finally:
        await bus.close()
    if "code" in (fields := decode_body(body)[1]):
        raise from_body(fields)
    reply = shaped(fields, LinksReply)
    call.out.document(reply)
    rows = [[*link.between, link.round_trip_ms, "cut" if link.is_cut else "up"] for link in reply.links]
    call.out.table(["between", "and", "round trip, ms", "state"], rows)
