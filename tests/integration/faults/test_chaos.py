"""Short runs of `make chaos`, and their reports."""

import asyncio
import json
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from bus_kv.local.nats_program import NatsServerMissing
from tests.chaos.faults import FAULTS
from tests.chaos.run import Plan, Trial
from tests.support.command import DEADLINE_S, run_module, start_module
from tests.support.faultfs import why_no_fuse
from tests.support.nats import container_servers

pytestmark = pytest.mark.usefixtures("nats_binary")

FAST_DETECTION = ("--knob", "heartbeat_interval_s=0.2", "--knob", "lease_s=1")
RUN_S = 500.0
"""Deadline of one run, which can take minutes on a busy machine."""
SHORT = ("--operations", "2000", "--times", "1", "--seed", "1", "--light", *FAST_DETECTION)


async def chaos(folder: Path, *arguments: str, code: int = 0) -> Any:
    ran = await run_module("tests.chaos", "--data", str(folder), *arguments, cwd=folder, deadline_s=RUN_S)
    assert ran.code == code, (ran.text, ran.err)
    return ran


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["cut-primary", "kill-in-turn", "pause-follower", "wipe-disk"])
async def test_a_fault_under_load_breaks_no_promise(tmp_path: Path, fault: str):
    ran = await chaos(tmp_path, "--fault", fault, *SHORT)
    document = json.loads((tmp_path / "chaos-report.json").read_text())
    (report,) = document["faults"]
    assert (document["seed"], report["fault"], report["violations"]) == (1, fault, [])
    assert report["operations"] >= 2000
    assert report["acknowledged"] > 1200
    assert report["disks_counted"] > 600
    assert len(report["injections"]) == 1
    assert report["injections"][0]["accepted_s"] > 0
    assert fault in ran.text
    assert [path.name for path in tmp_path.iterdir()] == ["chaos-report.json"]


@pytest.mark.slow
async def test_a_power_loss_of_all_nodes_breaks_no_promise(tmp_path: Path):
    if missing := why_no_fuse():
        pytest.skip(f"needs {missing}")
    await chaos(tmp_path, "--fault", "power-loss-all", *SHORT)
    (report,) = json.loads((tmp_path / "chaos-report.json").read_text())["faults"]
    assert (report["lost"], report["violations"]) == (0, [])
    assert [path.name for path in tmp_path.iterdir()] == ["chaos-report.json"]


async def test_a_fault_whose_program_is_missing_is_reported_as_skipped(tmp_path: Path):
    ran = await run_module("tests.chaos", "--fault", "slow-disk", cwd=tmp_path, env={"PATH": ""})
    assert ran.code == 0
    assert "slow-disk: skipped, because it needs strace" in ran.text
    assert json.loads((tmp_path / "chaos-report.json").read_text())["skipped"] == {"slow-disk": "strace"}


@pytest.mark.slow
async def test_transactions_are_serializable_while_a_primary_is_killed(tmp_path: Path):
    """Every shard must be taken over. With this many, quadratic work would take minutes."""
    several = ("--transactions", "--shards", "60", "--groups", "3", "--elle", str(tmp_path / "elle"))
    await chaos(tmp_path, "--fault", "kill-primary", *several, *SHORT)
    document = json.loads((tmp_path / "chaos-report.json").read_text())
    (report,) = document["faults"]
    assert (document["shards"], report["violations"]) == (60, [])
    assert report["injections"][0]["accepted_s"] > 0
    assert report["transactions"] > 0
    history = tmp_path / "elle" / "kill-primary.jsonl"
    assert len(history.read_text().splitlines()) > report["transactions"]
    if adya := shutil.which("adya"):
        checked = await asyncio.to_thread(subprocess.getoutput, f"{adya} check {history}")
        assert checked == f"{history}\ttrue"


@pytest.mark.slow
async def test_moves_joins_drains_and_kills_together_break_no_promise(tmp_path: Path):
    ran = await chaos(tmp_path, "--fault", "reshape", "--transactions", "--readers", *SHORT)
    (report,) = json.loads((tmp_path / "chaos-report.json").read_text())["faults"]
    assert (report["lost"], report["violations"]) == (0, [])
    assert report["handoffs"]["disturbed"]["count"] > 0
    assert report["watched"] > 0
    assert report["backups"] > 0
    assert "handoffs" in ran.text


@pytest.mark.slow
@pytest.mark.containers
async def test_jetstream_may_lose_its_leader(tmp_path: Path) -> None:
    """The servers run in containers where Docker answers, and as processes otherwise."""
    plan = Plan(operations=2000, times=1, keys=16, shards=1, seed=1, knobs={"lease_s": 1}, light=True)
    fault = FAULTS["lose-jetstream-leader"]
    try:
        async with container_servers(fault.servers) as servers:
            trial = Trial(tmp_path, fault, plan, lambda _: None, servers)
            verdict = await trial.run()
    except NatsServerMissing:
        trial = Trial(tmp_path, fault, plan, lambda _: None)
        verdict = await trial.run()
    report = trial.report
    assert verdict.violations == []
    assert len(report.calls) >= 2000
    (injection,) = report.injections
    assert injection.targets[0].startswith("nats-")
    assert injection.accepted_s is not None


@pytest.mark.slow
async def test_an_interrupted_run_keeps_what_it_measured(tmp_path: Path):
    endless = ("--fault", "kill-follower", "--times", "1000", "--operations", "1000", "--light", *FAST_DETECTION)
    process = await start_module("tests.chaos", "--data", str(tmp_path), *endless, cwd=tmp_path)
    assert process.stderr is not None
    async with asyncio.timeout(DEADLINE_S):
        while b"1/1000: recovered" not in await process.stderr.readline():
            assert process.returncode is None
        process.send_signal(signal.SIGINT)
        await process.communicate()
    (report,) = json.loads((tmp_path / "chaos-report.json").read_text())["faults"]
    assert (report["judged"], report["lost"]) == (False, None)
    assert report["injections"][0]["accepted_s"] > 0
    assert report["operations"] > 0
    assert [path.name for path in tmp_path.iterdir()] == ["chaos-report.json"]


async def test_an_unknown_fault_is_refused_with_a_list_of_faults(tmp_path: Path):
    ran = await chaos(tmp_path, "--fault", "flood", code=2)
    assert "flood" in ran.err
    assert "kill-primary" in ran.err
