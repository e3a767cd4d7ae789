"""The demo loads real data, survives a crash and verifies its own results."""

from pathlib import Path

import pytest

from tests.support.command import run_module


@pytest.mark.usefixtures("nats_binary")
async def test_the_demo_proves_that_nothing_is_lost(tmp_path: Path):
    ran = await run_module("bus_kv", "demo", "--characters", "8000", env={"TMPDIR": str(tmp_path)}, fresh=True)
    assert ran.code == 0, ran.err
    assert "All checks passed" in ran.text
    assert "killed after" in ran.text
    assert "writes were accepted again" in ran.text
    assert "😀" in ran.text
    assert "largest categories" in ran.text
    assert "put at version" in ran.text
    assert "g2 has s" in ran.text
    assert "n4 holds its share" in ran.text
    assert [*tmp_path.iterdir()] == []
