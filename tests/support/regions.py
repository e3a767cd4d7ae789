"""A cluster in three regions that runs the files of deploy/regions, with their TLS, accounts and passwords."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING

import trustme

from bus_kv.local.regions import UNREACHABLE_ROUTE, RegionalCluster
from bus_kv.runtime.connection import ConnectOptions
from bus_kv.runtime.nats_bus import NatsBus
from bus_kv.subjects import Subjects
from tests.support.command import REPOSITORY, run_module

if TYPE_CHECKING:
    from collections.abc import Mapping

REGIONS = ("eu", "us", "ap")


class ShippedCluster(RegionalCluster):
    """Only addresses, paths and the names of the regions differ from the shipped files."""

    async def _start_nats(self) -> None:
        authority = trustme.CA()
        certificate = authority.issue_cert("127.0.0.1")
        authority.cert_pem.write_to_path(self.folder / "ca.pem")
        certificate.cert_chain_pems[0].write_to_path(self.folder / "server.pem")
        certificate.private_key_pem.write_to_path(self.folder / "server.key")
        rights = (
            await run_module("bus_kv", "permissions", "--account", "BUS_KV", "--js-domain", "hub", fresh=True)
        ).text
        (self.folder / "bus_kv.conf").write_text(re.sub(r"\$BUS_KV_\w+", '"CHANGE_ME"', rights))
        await super()._start_nats()

    def _configs(self, region: str, route_port: int, routes: list[str], leaf_port: int) -> tuple[str, str]:
        changes = {
            '"0.0.0.0:6222"': f'"127.0.0.1:{route_port}"\n  advertise: "{UNREACHABLE_ROUTE}"',
            '["nats://hub-eu:6222", "nats://hub-us:6222", "nats://hub-ap:6222"]': json.dumps(routes),
            "0.0.0.0:7422": f"127.0.0.1:{leaf_port}",
            "hub-eu:7422": f"127.0.0.1:{leaf_port}",
            ":8222": ":-1",
            "/var/lib/nats": ".",
            "/etc/nats": str(self.folder),
            "$BUS_KV_LEAF_PASSWORD": '"CHANGE_ME"',
            "include ": "include ../",
            "-eu\n": f"-{region}\n",
        }
        return _local("hub.conf", changes), _local("leaf.conf", changes)

    def _load(self, role: str, region: str) -> ConnectOptions:
        servers, path = self.regions[region], self.folder / f"{role}-{region}.toml"
        hosts = {"hub-eu:4222": servers.hub.url, "leaf-eu:4222": servers.leaf.url}
        path.write_text(_local(f"{role}.toml", {host: url.removeprefix("nats://") for host, url in hosts.items()}))
        return ConnectOptions.load(config=path, env={}, flags={})

    def connection_in(self, region: str) -> ConnectOptions:
        return self._load("operator", region)

    def connection_of(self, id: str) -> ConnectOptions:
        return self._load("node" if id in self.node_ids else "coordinator", self.region_of(id))

    async def _serve_links(self) -> None:
        """No shipped user may use that subject."""

    async def leaders(self) -> tuple[str, str]:
        """Return the regions of the map's leader and of the active coordinator. Raises errors of NATS."""
        bus, bucket = NatsBus(self.connection_of("c1")), Subjects().bucket
        await bus.open()
        try:
            servers = (await bus.jetstream(5).stream_info(f"KV_{bucket}")).cluster
            lease = (await bus.map_store(bucket, 5).get(0, "leader")).document or {}
        finally:
            await bus.close()
        holder = lease.get("holder")
        return ((servers and servers.leader) or "").removeprefix("hub-"), self.region_of(holder) if holder else ""


def _local(name: str, changes: Mapping[str, str]) -> str:
    text = (REPOSITORY / "deploy/regions" / name).read_text()
    return re.sub("|".join(map(re.escape, changes)), lambda found: changes[found[0]], text)
