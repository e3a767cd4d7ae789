"""The `bus-kv` command line: the command tree and the entry point."""

from __future__ import annotations

import errno
import os
import sys
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

import bus_kv
from bus_kv.runtime.process import FAILED, OK
from bus_kv.tools.cli import (
    admin,
    backup,
    bench,
    cluster,
    data,
    doctor,
    dump,
    links,
    load,
    lock,
    operations,
    permissions,
    query,
    restart,
    scrub,
    sql,
    up,
    upgrade,
    watch,
)
from bus_kv.tools.cli.command import Call, Command, add_command

_STYLE: dict[str, Any] = {
    "pretty_exceptions_enable": False,
    "rich_markup_mode": "markdown",
    "context_settings": {"help_option_names": ["-h", "--help"]},
}
app = typer.Typer(
    name="bus-kv",
    no_args_is_help=True,
    **_STYLE,
    help="""bus_kv: a distributed key-value database on NATS.

    Start a cluster with `bus-kv up`. Then try `bus-kv put apple fruit` and `bus-kv get apple` in another terminal.

    Exit codes: 0 success, 1 failure (including get of an absent key), 2 usage error, 3 cluster unreachable.
    """,
)


async def version(call: Call) -> None:
    """Print the version of bus_kv."""
    call.out.result({"version": bus_kv.__version__}, f"bus-kv {bus_kv.__version__}")


def _print_version(is_asked: bool) -> None:
    if is_asked:
        print(f"bus-kv {bus_kv.__version__}")
        raise typer.Exit


@app.callback()
def _options(
    _: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="print the version")
    ] = False,
) -> None:
    pass


class _ListByDefault(TyperGroup):
    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        is_bare = not args or (args[0].startswith("-") and args[0] not in ctx.help_option_names)
        return super().parse_args(ctx, ["list", *args] if is_bare else args)


class _CreateByDefault(TyperGroup):
    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        is_named = not args or args[0] in (*self.commands, *ctx.help_option_names)
        return super().parse_args(ctx, args if is_named else ["create", *args])


def _add(task: str, *commands: Command) -> None:
    """Add commands below the heading `task` of `bus-kv --help`."""
    for body in commands:
        add_command(app, body.__name__, body, task)


def _add_group(task: str, name: str, help: str, *commands: Command, **settings: Any) -> typer.Typer:
    """Add a command with subcommands. The function `shards_list` becomes `bus-kv shards list`."""
    group = typer.Typer(help=help, no_args_is_help=True, **settings)
    for body in commands:
        add_command(group, body.__name__.removeprefix(f"{name}_"), body)
    app.add_typer(group, name=name, rich_help_panel=task)
    return group


# The demo, the console and the servers parse their own options, including --help.
_PASS_THROUGH = {"allow_extra_args": True, "ignore_unknown_options": True, "help_option_names": []}

_TRY = "Try it"
_add(_TRY, up.up)
app.command("demo", context_settings=_PASS_THROUGH, rich_help_panel=_TRY)(up.demo)
_add_group(
    _TRY,
    "links",
    "Cut and mend the links between the regions of `bus-kv up --regions`.",
    links.links_list,
    links.links_cut,
    links.links_mend,
)

_DATA = "Read and write"
_add(
    _DATA,
    data.get,
    data.put,
    data.delete,
    data.purge,
    data.clear,
    data.incr,
    data.touch,
    data.refresh,
    data.scan,
    data.batch,
)
_add(_DATA, lock.lock)

_QUERY = "Query and follow changes"
_add(_QUERY, sql.sql, query.history, query.oplog, watch.watch, watch.publish)
_add_group(_QUERY, "txns", "Inspect transactions.", query.txns_list, query.txns_show)

_COPY = "Copy and back up"
_add(_COPY, load.load, dump.dump, backup.restore)
_add_group(
    _COPY,
    "backup",
    "Back up the cluster with `bus-kv backup FOLDER` (see `backup create`); list or verify backups.",
    backup.backup_create,
    backup.backup_list,
    backup.backup_verify,
    cls=_CreateByDefault,
)

_MONITOR = "Monitor and repair"
_add(_MONITOR, cluster.status, doctor.doctor, scrub.scrub, doctor.recover, bench.bench)
app.command("console", context_settings=_PASS_THROUGH, rich_help_panel=_MONITOR)(up.console)
app.command("top", context_settings=_PASS_THROUGH, rich_help_panel=_MONITOR)(up.top)
_add_group(
    _MONITOR,
    "operations",
    "Inspect or cancel operations in progress.",
    operations.operations_list,
    operations.operations_show,
    operations.operations_cancel,
    cls=_ListByDefault,
)
_add_group(_MONITOR, "explain", "Explain a past event step by step.", operations.explain_failover, scrub.explain_repair)

_MANAGE = "Manage the cluster"
_add_group(
    _MANAGE,
    "keyspaces",
    "Manage keyspaces, which are independent sets of keys.",
    admin.keyspaces_list,
    admin.keyspaces_create,
    admin.keyspaces_delete,
)
_add_group(_MANAGE, "config", "Show or change settings.", admin.config_get, admin.config_set)
_add_group(
    _MANAGE,
    "nodes",
    "List, drain, remove and wait for nodes.",
    cluster.nodes_list,
    admin.nodes_drain,
    admin.nodes_undrain,
    admin.nodes_remove,
    restart.nodes_wait,
)
_add_group(
    _MANAGE,
    "shards",
    "Manage shards.",
    cluster.shards_list,
    admin.shards_create,
    admin.shards_delete,
    admin.shards_rebalance,
    admin.shards_transfer,
    admin.shards_move,
    admin.shards_split,
    admin.shards_merge,
)
_add_group(_MANAGE, "groups", "Inspect the replicated logs that hold the shards.", cluster.groups_list)
_add_group(_MANAGE, "failover", "Replace the primary of a group.", admin.failover_run)

_DEPLOY = "Deploy and upgrade"
_add(_DEPLOY, permissions.permissions, version)
app.command("healthcheck", rich_help_panel=_DEPLOY)(up.healthcheck)
_serve = _add_group(_DEPLOY, "serve", "Run one server process in the foreground.")
_serve.command("node", context_settings=_PASS_THROUGH)(up.serve_node)
_serve.command("coordinator", context_settings=_PASS_THROUGH)(up.serve_coordinator)
_add_group(
    _DEPLOY,
    "upgrade",
    "Follow and finish an upgrade to another release.",
    upgrade.upgrade_status,
    upgrade.upgrade_finish,
    upgrade.upgrade_locks,
)


def program(*commands: Command) -> typer.Typer:
    """Return a program of its own with these commands, which take the options and fail like those of `bus-kv`."""
    own = typer.Typer(add_completion=False, **_STYLE)
    for body in commands:
        add_command(own, body.__name__, body)
    return own


def main(commands: typer.Typer = app, name: str = "bus-kv") -> int:
    """Run the command line. An unexpected exception is printed as one line, without a traceback."""
    try:
        commands(prog_name=name)
    except BrokenPipeError:
        # The reader closed the pipe. Redirect stdout, or the flush at exit would fail again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return FAILED
    except Exception as error:
        if isinstance(error, OSError) and error.errno == errno.ENOSPC:
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            print(f"bus-kv: FILE: the output cannot be written: {error.strerror}", file=sys.stderr)
            return FAILED
        if os.environ.get("BUS_KV_LOG", "").lower() == "debug":
            raise
        reason = " ".join(f"{type(error).__name__}: {error}".split())
        print(f"bus-kv: INTERNAL: {reason}: set BUS_KV_LOG=debug for details", file=sys.stderr)
        return FAILED
    return OK
