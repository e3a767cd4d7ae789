"""A local cluster in three regions, with delayed links that can be cut (docs/how-to/regions.md).

Each region has a *hub*, a *leaf* and a coordinator, as in deploy/regions. The hubs are one NATS cluster with
JetStream. Every route between two hubs passes a `Link`, so nothing else needs one.

    nodes, clients ── leaf-eu ── hub-eu ══ Link ══ hub-us ── leaf-us ── nodes, clients
                           c1 ──┘                        └── c2
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial
from itertools import combinations, permutations
from pathlib import Path
from string import Template

from msgspec import Struct

from bus_kv.client.client import Client
from bus_kv.errors import BusKVError, MalformedRequest
from bus_kv.local.cluster import HEALTHY_DEADLINE_S, ClusterError, LocalCluster
from bus_kv.local.link import Link
from bus_kv.local.nats_server import NatsServer, free_ports
from bus_kv.protocol.codec import decode_body, encode_json, shaped, unshaped
from bus_kv.protocol.status import Health
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.runtime.nats_bus import NatsBus, NatsMessage
from bus_kv.subjects import is_id

ROUND_TRIPS_MS = (30, 60, 80)
"""Between the first and the second region, the first and the third, and the second and the third."""
DOMAIN = "hub"
UNREACHABLE_ROUTE = "127.0.0.1:1"
"""The address that a hub tells the others. With its true one, they would bypass the links."""

# These omit `sync_interval` and `compression`, so that nats-server 2.9 of Debian 12 accepts them.
_LIMITS = """\
max_payload: 1MB
max_pending: 64MB
write_deadline: "10s"
ping_interval: "2s"
ping_max: 2
"""
_HUB = f"""\
server_name: "hub-$region"
jetstream {{ store_dir: ".", domain: {DOMAIN} }}
cluster {{
  name: bus_kv
  listen: "127.0.0.1:$route_port"
  routes: $routes
  advertise: "{UNREACHABLE_ROUTE}"
}}
leafnodes {{ listen: "127.0.0.1:$leaf_port", no_advertise: true }}
"""
_LEAF = """\
server_name: "leaf-$region"
leafnodes { remotes: [{ url: "nats://127.0.0.1:$leaf_port" }] }
"""


class LinksRequest(Struct, forbid_unknown_fields=True):
    """Asks a running `RegionalCluster` to cut the links of one region or between two, or to mend all links."""

    cut: tuple[str, ...] = ()
    mend: bool = False


class LinkState(Struct):
    between: tuple[str, str]
    round_trip_ms: int
    is_cut: bool


class LinksReply(Struct):
    links: list[LinkState]


def links_subject(root: str) -> str:
    return f"{root}.local.links"


@dataclass(frozen=True, slots=True)
class Region:
    hub: NatsServer
    leaf: NatsServer


class RegionalCluster(LocalCluster):
    """Nodes n1, n2, … and coordinators c1 to c3 are spread over the `regions` in turn. A node's zone is its region.

    `ports` are those of the leaves (default: any). `connection` and `url` lead to the first region. The other
    arguments are those of `LocalCluster`. Raises MalformedRequest.
    """

    coordinator_ids = ("c1", "c2", "c3")

    def __init__(
        self,
        folder: Path | str | None,
        regions: Sequence[str],
        *,
        nodes: int = 3,
        root: str = "bkv",
        ports: Sequence[int | None] = (None, None, None),
        knobs: Mapping[str, float] | None = None,
        metrics_port: int | None = None,
    ) -> None:
        if len(regions) != 3 or len({*regions}) != 3 or not all(map(is_id, regions)):
            raise MalformedRequest("name three different regions with letters, digits, '-' and '_', as in eu,us,ap")
        if nodes < len(regions):
            raise MalformedRequest("each region needs a node: use at least 3 nodes")
        super().__init__(folder, nodes=nodes, root=root, knobs=knobs, metrics_port=metrics_port)
        self.round_trips_ms = dict(zip(combinations(regions, 2), ROUND_TRIPS_MS, strict=True))
        self.regions = {
            name: Region(
                NatsServer(self.folder / f"hub-{name}", guard=self._guard),
                NatsServer(self.folder / f"leaf-{name}", port=port, guard=self._guard),
            )
            for name, port in zip(regions, ports, strict=True)
        }
        self._nats = {s.name: s for region in self.regions.values() for s in (region.hub, region.leaf)}
        self.links: dict[tuple[str, str], Link] = {}
        """(from, to) -> the link of the routes that the first hub opens."""
        self._opened = AsyncExitStack()

    # ---- who connects where ----

    def region_of(self, id: str) -> str:
        """Return the region of a node or a coordinator."""
        ids = self.coordinator_ids if id in self.coordinator_ids else self.node_ids
        return [*self.regions][ids.index(id) % len(self.regions)]

    def connection_in(self, region: str) -> ConnectOptions:
        """Return the options for a client in this region."""
        return ConnectOptions((self.regions[region].leaf.url,), self._root, js_domain=DOMAIN)

    @property
    def connection(self) -> ConnectOptions:
        return self.connection_in(next(iter(self.regions)))

    def connection_of(self, id: str) -> ConnectOptions:
        if id in self.coordinator_ids:
            return replace(self.connection, servers=(self.regions[self.region_of(id)].hub.url,))
        # The console is in the last region, so that it shows the failover when the first one is cut off.
        return self.connection_in(self.region_of(id) if id in self.node_ids else [*self.regions][-1])

    def _options_of(self, id: str) -> list[str]:
        return [f"--zone={self.region_of(id)}"] if id in self.node_ids else []

    # ---- start and stop ----

    async def _start_nats(self) -> None:
        record, names = self.folder / "regions", ",".join(self.regions)
        if record.exists() and (earlier := record.read_text()) != names:  # the order gives the nodes their zones
            raise ClusterError(f"the cluster in {self.folder} has the regions {earlier}: name them in this order")
        ports = free_ports(2 * len(self.regions))
        route_ports = dict(zip(self.regions, ports, strict=False))
        for (one, other), round_trip_ms in self.round_trips_ms.items():
            for source, target in permutations((one, other)):
                link = self.links[source, target] = Link("127.0.0.1", route_ports[target], round_trip_ms / 2000)
                await link.start()
                self._opened.push_async_callback(link.stop)
        for (name, region), leaf_port in zip(self.regions.items(), ports[len(self.regions) :], strict=True):
            routes = [link.url for (source, _), link in self.links.items() if source == name]
            region.hub.config, region.leaf.config = self._configs(name, route_ports[name], routes, leaf_port)
        await super()._start_nats()
        record.write_text(names)
        await self._serve_links()

    def _configs(self, region: str, route_port: int, routes: list[str], leaf_port: int) -> tuple[str, str]:
        """Return the configurations of a region's hub and leaf."""
        values = {"region": region, "route_port": route_port, "routes": json.dumps(routes), "leaf_port": leaf_port}
        return Template(_LIMITS + _HUB).substitute(values), Template(_LIMITS + _LEAF).substitute(values)

    async def _serve_links(self) -> None:
        """Answer `LinksRequest` in every region, so that the links can be mended from both sides of a cut."""
        for name in self.regions:
            bus = NatsBus(self.connection_in(name))
            self._opened.push_async_callback(bus.close)
            await bus.open()
            bus.subscribe(links_subject(self._root), partial(self._on_request, bus), queue="links")

    async def wait_healthy(self, deadline_s: float = 2 * HEALTHY_DEADLINE_S) -> Health:
        """Also give a new cluster the settings that suit its regions."""

        async def find_problem(db: Client) -> str:
            map = await db.map()
            if not map.settings["round_trip_ms"]:
                await db.admin("config", {"round_trip_ms": max(ROUND_TRIPS_MS), "primary_zones": [*self.regions]})
            return ""

        await super().wait_healthy(deadline_s)
        await self._until_complete(find_problem, self.node_ids, deadline_s)
        return await super().wait_healthy(deadline_s)

    async def stop(self) -> None:
        self.mend()
        await super().stop()
        await self._opened.aclose()

    # ---- the links ----

    def cut(self, *regions: str) -> None:
        """Cut one region off, or cut the link between two. Raises MalformedRequest."""
        if len({*regions}) != len(regions) or len(regions) not in (1, 2) or not {*regions} <= self.regions.keys():
            raise MalformedRequest(f"name one or two of the regions {', '.join(self.regions)}")
        for ends, link in self.links.items():
            if {*regions} <= {*ends}:
                link.cut()

    def mend(self) -> None:
        """Mend all links."""
        for link in self.links.values():
            link.mend()

    def _on_request(self, bus: NatsBus, message: NatsMessage) -> None:
        try:
            request = shaped(decode_body(message.data)[1], LinksRequest)
            if request.mend:
                self.mend()
            if request.cut:
                self.cut(*request.cut)
            states = [LinkState(ends, ms, self.links[ends].is_cut) for ends, ms in self.round_trips_ms.items()]
            body = encode_json(unshaped(LinksReply(states)))
        except BusKVError as error:
            body = encode_json(error.to_body())
        if message.reply:
            bus.queue(message.reply, body)
            bus.write()
