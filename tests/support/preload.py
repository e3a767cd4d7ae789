"""The work that the fork server (`fork.py`) does once for all forks. No other process should import this module."""

import atexit
import functools
import gc
import os
from importlib import import_module

import typer.main

from bus_kv.protocol.shard_map import from_document, to_document
from bus_kv.tools.cli.app import app
from tests.support.maps import a_map, a_node, a_shard

# A process must have a single thread when it forks, and Arrow's allocator would start a second one.
os.environ["JE_ARROW_MALLOC_CONF"] = "background_thread:false"

for name in ("nodes.process", "coordinator.process", "rich.table", "typer.rich_utils", "uvloop"):
    import_module(name)

for name in ("observability.console.app", "observability.console.top", "uvicorn"):
    import_module(name)

for name in ("bus_kv.tools.backup.take", "rich.progress"):
    import_module(name)

# msgspec inspects a class when it first decodes it.
from_document(to_document(a_map(a_shard(), nodes=[a_node("n1")])))

# Typer builds its parser on every call, and the validators of a command when it first parses that command.
typer.main.get_command = functools.cache(typer.main.get_command)
commands = vars(typer.main.get_command(app))["commands"]
for name in ("put", "get", "delete", "scan", "batch", "load", "dump", "sql", "restore", "status", "doctor"):
    commands[name].make_context(name, [], resilient_parsing=True)

# Otherwise the first collection in each fork would copy all pages. DuckDB reports frozen objects as leaks at exit.
gc.freeze()
atexit.register(gc.unfreeze)
