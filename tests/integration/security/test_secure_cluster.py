"""Servers, the Python client and the command line on a NATS server that requires credentials."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

import pytest
import pytest_asyncio

import bus_kv
from bus_kv.local.cluster import LocalCluster
from bus_kv.runtime.nats_bus import CredentialsRefused
from tests.support.cluster import PATIENT, until
from tests.support.command import run_module
from tests.support.secure_nats import STARTS

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from tests.support.secure_nats import SecureNats


@pytest_asyncio.fixture(params=STARTS)
async def secure(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[SecureNats]:
    async with STARTS[request.param](tmp_path) as started:
        yield started


@pytest.mark.parametrize(
    "secure", [name if name == "tls" else pytest.param(name, marks=pytest.mark.slow) for name in STARTS], indirect=True
)
async def test_nodes_client_and_command_line_reach_a_guarded_cluster(
    secure: SecureNats, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The client may subscribe only to its inboxes. It learns of map changes from replies and logs no warning."""
    async with LocalCluster(tmp_path / "cluster", nodes=1, connection=secure.node):
        async with bus_kv.connect(options=secure.client, knobs=PATIENT) as db:
            await db.put("apple", "fruit")
            assert (await db.get("apple")).text == "fruit"
            await db.admin("config", {"consistency": "one"})

            async def is_followed() -> bool:
                return (await db.get("apple")).read is not None

            await until(is_followed)
        done = await run_module("bus_kv", "get", "apple", *secure.client.argv(), env=secure.client.env())
        assert (done.code, done.out) == (0, b"fruit")

    warnings = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert not [record for record in warnings if record.name.startswith("bus_kv")]


async def test_refused_credentials_are_reported(secure: SecureNats) -> None:
    with pytest.raises(CredentialsRefused, match="refused the connection"):
        async with bus_kv.connect(options=secure.refused):
            pass
    done = await run_module("bus_kv", "get", "apple", *secure.refused.argv(), env=secure.refused.env())
    assert done.code == 1
    assert "refused the connection" in done.err
