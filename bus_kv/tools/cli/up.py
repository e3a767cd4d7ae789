"""Commands that run servers: `bus-kv up` for a development cluster, `bus-kv serve` for one process."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import sys
from pathlib import Path
from typing import Annotated, NoReturn

import typer

from bus_kv.errors import BusKVError
from bus_kv.knobs import Knobs
from bus_kv.local.autoscaler import QUICK_KNOBS, obey_wanted_nodes, set_autoscale
from bus_kv.local.cluster import ClusterError, LocalCluster
from bus_kv.local.nats_program import find_nats_cli, get_nats_server
from bus_kv.local.nats_server import is_free_port, next_free_port
from bus_kv.local.processes import module_argv, module_env
from bus_kv.local.regions import RegionalCluster
from bus_kv.protocol.autoscaling import node_range
from bus_kv.runtime.process import stop_event, unless_stopped
from bus_kv.tools.cli.command import Call, UsageError, in_thread
from bus_kv.tools.cli.jaeger import ENDPOINT, running_jaeger
from bus_kv.tools.healthcheck import probe

DEFAULT_URL = "nats://127.0.0.1:4222"
PORT = typer.Option(min=1, max=65_535, help="port of the nats-server; default: 4222, or the next free one")
METRICS_PORT = typer.Option(
    envvar="BUS_KV_METRICS_PORT", min=1, max=65_000, help="Prometheus port of c1; n1, n2, … use the following ports"
)
REGIONS = typer.Option(metavar="A,B,C", help="spread the cluster over three regions, 30, 60 and 80 ms apart")
AUTOSCALE = typer.Option(metavar="LEAST:MOST", help="start and stop nodes as the load needs them, instead of --nodes")


async def up(
    call: Call,
    nodes: Annotated[int, typer.Option(min=1, max=64, help="number of nodes")] = 3,
    data: Annotated[Path, typer.Option(help="directory for data and logs")] = Path("bus_kv-data"),
    port: Annotated[int | None, PORT] = None,
    metrics_port: Annotated[int | None, METRICS_PORT] = None,
    traces: Annotated[bool, typer.Option("--traces", help="also run Jaeger and trace sample requests")] = False,
    console: Annotated[bool, typer.Option(help="serve the console on loopback")] = True,
    regions: Annotated[str | None, REGIONS] = None,
    autoscale: Annotated[str, AUTOSCALE] = "",
) -> None:
    """Run a development cluster in the foreground: nats-server, a coordinator, nodes and the console.

    Press Ctrl-C to stop it. Without --nats, the command starts a nats-server on 127.0.0.1, at --port.
    If nats-server is not installed, it is fetched with Go or apt-get. The data in --data is kept for the next start.
    With --json, the command prints one document once the cluster is healthy.

    With --regions, each region has its own NATS servers and a coordinator, and its clients use the next free port.
    `bus-kv links cut` cuts a region off. See docs/how-to/regions.md.

    With --autoscale, the cluster grows after seconds of load, and shrinks half a minute after it. See
    docs/how-to/autoscale.md.

    - `bus-kv up`
    - `bus-kv up --nodes 1 --port 4333 --data /tmp/try`
    - `bus-kv up --nats nats://127.0.0.1:4222`
    - `bus-kv up --traces`
    - `bus-kv up --regions eu,us,ap`
    - `bus-kv up --autoscale 3:6`
    """
    options, knobs = call.options, QUICK_KNOBS if autoscale else None
    if autoscale:
        if (allowed := node_range(autoscale)) is None or allowed[0] < Knobs().replication_factor:
            raise UsageError("--autoscale takes the least nodes, at least 3, and the most, such as 3:6")
        nodes = allowed[0]
    if call.names_nats:
        if port is not None or regions is not None:
            option = "--port" if regions is None else "--regions"
            raise UsageError(
                f"{option} is for a new nats-server, and --nats or $BUS_KV_NATS names another: leave out one"
            )
        cluster = LocalCluster(data, nodes=nodes, connection=options, knobs=knobs, metrics_port=metrics_port)
    else:
        if port is not None and not is_free_port(port):
            raise ClusterError(
                f"port {port} is in use or not permitted: choose another --port, or use a NATS server that "
                f"listens there with --nats nats://127.0.0.1:{port}"
            )
        await in_thread(lambda: get_nats_server(call.out.note))
        port = port or next_free_port()
        if regions is None:
            cluster = LocalCluster(
                data, nodes=nodes, root=options.root, port=port, knobs=knobs, metrics_port=metrics_port
            )
        else:
            ports = [port, second := next_free_port(port + 1), next_free_port(second + 1)]
            names = regions.split(",")
            cluster = RegionalCluster(
                data, names, nodes=nodes, root=options.root, ports=ports, knobs=knobs, metrics_port=metrics_port
            )
    stop = stop_event()
    async with contextlib.AsyncExitStack() as stack:
        jaeger_url = ""
        if traces:
            jaeger_url = await stack.enter_async_context(running_jaeger(data))
            os.environ.update([ENDPOINT])  # inherited by the child processes
        await cluster.start()
        stack.push_async_callback(cluster.stop)
        if console:
            traced = [f"--jaeger={jaeger_url}"] if traces else []
            await cluster.start_console(f"--backups={cluster.folder / 'backups'}", *traced)
        _print_summary(call, cluster)
        await unless_stopped(_monitor(call, cluster, jaeger_url, autoscale), stop)
        call.out.line("stopping")


async def _monitor(call: Call, cluster: LocalCluster, jaeger_url: str, autoscale: str) -> None:
    """Report when the cluster is healthy and when a process exits. `jaeger_url` and `autoscale` may be empty."""
    scaling = [obey_wanted_nodes(cluster, call.out.line)] if autoscale else []
    await asyncio.gather(
        cluster.watch(call.out.warning), _announce_health(call, cluster, jaeger_url, autoscale), *scaling
    )


def _print_summary(call: Call, cluster: LocalCluster) -> None:
    out, names = call.out, ", ".join(cluster.pids)
    origin = "" if call.names_nats else " (started here)"
    out.line(f"NATS       {', '.join(_server_urls(cluster))}{origin}")
    if isinstance(cluster, RegionalCluster):
        for name, region in cluster.regions.items():
            ids = [id for id in (*cluster.node_ids, *cluster.coordinator_ids) if cluster.region_of(id) == name]
            out.line(f"region     {name}: {', '.join(ids)}; clients use --nats {region.leaf.url}")
    out.line(f"processes  {names}")
    out.line(f"data       {cluster.folder}")
    if cluster.metrics_ports:
        ports = [f"{id} :{port}" for id, port in cluster.metrics_ports.items()]
        out.line(f"metrics    {', '.join(ports)}")


def _server_urls(cluster: LocalCluster) -> list[str]:
    """Return the server URLs without credentials."""
    return [f"nats://{address}" for address in cluster.connection.addresses.split(", ")]


def _regions(cluster: RegionalCluster) -> dict[str, str]:
    return {name: region.leaf.url for name, region in cluster.regions.items()}


async def _announce_health(call: Call, cluster: LocalCluster, jaeger_url: str, autoscale: str) -> None:
    try:
        if autoscale:
            await set_autoscale(cluster, autoscale)
        health = await cluster.wait_healthy()
    except BusKVError as error:
        call.out.warning(str(error))
        return
    if jaeger_url:
        await _trace_examples(cluster)
    try:
        console_url = await cluster.console_url()
    except ClusterError as error:
        console_url = ""
        call.out.warning(str(error))
    call.out.document(
        {
            "status": health.status,
            "nats": _server_urls(cluster),
            "root": cluster.connection.root,
            "data": str(cluster.folder),
            "processes": cluster.pids,
            **({"regions": _regions(cluster)} if isinstance(cluster, RegionalCluster) else {}),
            **({"console": console_url} if console_url else {}),
            **({"traces": jaeger_url} if jaeger_url else {}),
        }
    )
    call.out.line(f"healthy    {health.nodes} nodes, {health.shards} shard(s)")
    if console_url:
        call.out.line(f"console    {console_url}")
    if jaeger_url:
        call.out.line(f"traces     {jaeger_url}/search?service=bus-kv")
    _suggest(call, cluster, jaeger_url, bool(autoscale))


async def _trace_examples(cluster: LocalCluster) -> None:
    """Send a few requests, so that Jaeger has traces to show."""

    async def run(*arguments: str) -> None:
        process = await asyncio.create_subprocess_exec(
            *module_argv("bus_kv", *arguments, *cluster.connection.argv()),
            env=os.environ | module_env() | cluster.connection.env(),
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.DEVNULL,
        )
        await process.wait()

    query = "SELECT key_text, trace_id FROM oplog LIMIT 10"
    await asyncio.gather(run("put", "apple", "fruit"), run("get", "apple"), run("scan"), run("sql", query))


def _suggest(call: Call, cluster: LocalCluster, jaeger_url: str, is_autoscaled: bool) -> None:
    """Print example commands with the options that this cluster needs."""
    url, root = _server_urls(cluster)[0], cluster.connection.root
    root_flag = "" if root == "bkv" else f" --root {root}"
    flags = ("" if url == DEFAULT_URL else f" --nats {url}") + root_flag
    server = "" if url == DEFAULT_URL else f" -s {url}"
    call.out.line("\nTry in another terminal:")
    if path := _path_of_programs():
        call.out.line(f'  export PATH="{path}:$PATH"')
    if jaeger_url:
        call.out.line(f"  export {ENDPOINT[0]}={ENDPOINT[1]}")
    call.out.line(f"  bus-kv put apple fruit{flags}")
    call.out.line(f"  bus-kv get apple{flags}")
    if find_nats_cli():
        call.out.line(f"""  nats{server} req {root}.put '{{"key":"pear","value":"fruit"}}'""")
    call.out.line(f"  bus-kv scan{flags}")
    call.out.line(f"  bus-kv status{flags}")
    if isinstance(cluster, RegionalCluster):
        first, second, _ = cluster.regions
        call.out.line(f"  bus-kv links cut {first}{flags}")
        call.out.line(f"  bus-kv put pear fruit --nats {_regions(cluster)[second]}{root_flag}")
        call.out.line(f"  bus-kv links mend{flags}")
    if is_autoscaled:
        call.out.line(f"  bus-kv bench put --seconds 60 --nats {url}{root_flag}")
    call.out.line("\nPress Ctrl-C to stop. The data is kept.")


def _path_of_programs() -> str:
    """Return the directories of bus-kv and nats that are missing from PATH."""
    nats = find_nats_cli()
    programs = [Path(sys.executable).with_name("bus-kv"), *([nats] if nats else [])]
    missing = [str(program.parent) for program in programs if shutil.which(program.name) is None]
    return ":".join(dict.fromkeys(missing))


def healthcheck(
    url: Annotated[str, typer.Argument(help="default: /readyz on this host, at $BUS_KV_METRICS_PORT or 9464")] = "",
) -> None:
    """Ask a node or a coordinator whether it is ready, print the reply, and exit with 1 if it is not.

    The command starts fast and needs no NATS. It is the healthcheck of the container image.

    - `bus-kv healthcheck`
    - `bus-kv healthcheck http://127.0.0.1:9464/livez`
    """
    raise typer.Exit(probe(url))


# ---- programs that replace this process ----


def demo(context: typer.Context) -> None:
    """Run a self-checking tour: start a private cluster, load real data, kill the primary, add a node."""
    _exec("bus_kv.tools.demo", context.args)


def console(context: typer.Context) -> None:
    """Serve a web page that shows the cluster, its load and its data, and runs SQL and operations."""
    _exec("observability.console", ["console", *context.args])


def top(context: typer.Context) -> None:
    """Show the cluster and its load live in the terminal."""
    _exec("observability.console", ["top", *context.args])


def serve_node(context: typer.Context) -> None:
    """Run a node: bus-kv serve node --id n1 --data DIR --nats URL (--help lists all options)"""
    _exec("nodes", context.args)


def serve_coordinator(context: typer.Context) -> None:
    """Run a coordinator: bus-kv serve coordinator --id c1 --nats URL (--help lists all options)"""
    _exec("coordinator", context.args)


def _exec(module: str, arguments: list[str]) -> NoReturn:
    argv = module_argv(module, *arguments)
    os.execve(argv[0], argv, os.environ | module_env())
