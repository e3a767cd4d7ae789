"""A NATS server with the roles that `bus-kv permissions` prints, and the logins of these roles."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from bus_kv.tools.cli.permissions import ROLES
from tests.support.command import run_module
from tests.support.secure_nats import running

ROOT = "guarded.kv"


def user(role: str) -> dict[str, Any]:
    """Return the connection options of a role."""
    return {"user": role, "password": f"secret of {role}", "inbox_prefix": f"_INBOX_{role}"}


def flags(role: str) -> list[str]:
    return [f"--{name.replace('_', '-')}={value}" for name, value in user(role).items()]


@pytest_asyncio.fixture
async def url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[str]:
    """The URL of a server that is configured with the printed permissions."""
    for role in ROLES:
        monkeypatch.setenv(f"BUS_KV_{role.upper()}_PASSWORD", f'"secret of {role}"')
    printed = await run_module("bus_kv", "permissions", "--root", ROOT)
    async with running(tmp_path, printed.out.decode()) as server:
        yield server.url
