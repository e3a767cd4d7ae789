"""What `scrub`, `doctor`, `explain repair` and the console say about damage."""

import ast
import asyncio
import inspect
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from bus_kv.client.calls import NoCoordinator
from bus_kv.protocol.admin_replies import ScrubFinding, ScrubStatus
from bus_kv.protocol.integrity import Damage, GroupScrub, Repair, RepairStep, Scrub, is_overdue
from bus_kv.protocol.public_map import PublicGroup
from bus_kv.protocol.status import ClusterStats, NodeStats, ReplicaStats
from bus_kv.tools.cli import damage_checks, scrub
from bus_kv.tools.cli.command import Call, CommandFailed
from bus_kv.tools.cli.output import Output
from coordinator.groups import repair as repairs
from observability.console import views
from tests.support.status import group_stats_of, health_of, map_of, stats_of

DAY_S, DAY_MS = 86_400, 86_400_000
DAMAGE = Damage("differs", "a row is missing")
RUNNING = ScrubStatus(Scrub(1, 1000, is_running=True), 0.5, [], {})
ENDED = ScrubStatus(Scrub(1, 1000, groups={"g1": GroupScrub(1, 2000)}), 1, [], {})


def repair_at(step: RepairStep, obstacle: str = "", damage: Damage = DAMAGE) -> Repair:
    return Repair("1a2b", damage, step, {"waiting": 1000, step: 3000}, obstacle)


def stats_with(repair: Repair | None, damage: Damage | None = None, nodes: int = 3) -> ClusterStats:
    replicas = [ReplicaStats(f"n{i + 1}", "member", None, None, None, None, None) for i in range(nodes)]
    node = NodeStats("n1", "up", None, None, None, 1, 0, None, None, damage, repair)
    return stats_of(nodes=[node], groups=[group_stats_of("g1", members_wanted=nodes, replicas=replicas)])


# ---- doctor ----


@pytest.mark.parametrize(
    ("stats", "advice"),
    [
        (stats_with(repair_at("copying")), "wait, and keep all nodes running"),
        (stats_with(repair_at("waiting", "auto_repair is off")), "config set auto_repair on"),
        (stats_with(repair_at("waiting", "auto_repair is off"), nodes=1), "--rebuild"),
        (stats_with(None, DAMAGE, nodes=1), "delete the file DAMAGED"),
        (stats_with(None, DAMAGE), "needs an active coordinator"),
        (stats_with(repair_at("repaired"), DAMAGE), "needs an active coordinator"),
    ],
)
def test_a_damaged_node_is_a_problem_with_its_own_advice(stats: ClusterStats, advice: str) -> None:
    (finding,) = damage_checks.damaged_nodes(stats, 4000)
    assert (finding.result, finding.found.partition(";")[0]) == ("PROBLEM", "n1: a row is missing")
    assert advice in str(finding.advice)


def test_each_obstacle_of_a_repair_has_its_own_advice() -> None:
    returns = [n for n in ast.walk(ast.parse(inspect.getsource(repairs._obstacle))) if isinstance(n, ast.Return)]
    obstacles = [text for n in returns if n.value and (text := ast.unparse(n.value)) != "''"]
    advice = {damage_checks.damaged_nodes(stats_with(repair_at("waiting", o)), 0)[0].advice for o in [*obstacles, "?"]}
    assert len(advice) == len(obstacles) + 1 > 6


def test_old_files_are_noted_for_a_week_if_the_repair_keeps_them() -> None:
    kept = stats_with(repair_at("repaired"))
    (finding,) = damage_checks.damaged_nodes(kept, 6 * DAY_MS)
    assert (finding.result, "damaged-1a2b" in finding.found) == ("ok", True)
    assert damage_checks.damaged_nodes(kept, 8 * DAY_MS) == []
    for repair in (repair_at("cancelled"), repair_at("repaired", damage=Damage("unreadable", "a bad block"))):
        assert damage_checks.damaged_nodes(stats_with(repair), 4000) == []


@pytest.mark.parametrize(
    ("result", "days", "verdict", "found"),
    [
        (None, 9, "ok", "no scrub yet of g1"),
        (GroupScrub(1, 0), 3, "ok", "found nothing in g1, checked at 1970-01-01T00:00:00.000Z or later"),
        (GroupScrub(1, 0), 4, "WARNING", "not checked for over 3 times scrub_interval_s: g1"),
        (GroupScrub(1, 0, ("n2",), ("s1",)), 1, "ok", "found damage on n2; wrong keys in s1"),
        (GroupScrub(1, 0, is_disputed=True), 1, "PROBLEM", "group g1 has replicas that differ, and no majority"),
    ],
)
def test_doctor_shows_the_last_scrub(result: GroupScrub | None, days: int, verdict: str, found: str) -> None:
    first, *_ = damage_checks.scrubs(stats_of(groups=[group_stats_of("g1", scrub=result)]), DAY_S, days * DAY_MS)
    assert first.result == verdict
    assert first.found.endswith(found)


def test_no_scrub_is_overdue_without_an_interval() -> None:
    assert not is_overdue(0, 0, 100 * DAY_MS)


# ---- scrub ----


class ScriptedScrub:
    """Gives these replies to `scrub`, in a cluster whose group g1 is not served."""

    def __init__(self, *replies: ScrubStatus | BaseException) -> None:
        self._replies = iter(replies)

    async def scrub(self, begin: bool) -> ScrubStatus:
        assert not begin
        if isinstance(reply := next(self._replies), BaseException):
            raise reply
        return reply

    async def map(self, cached: bool) -> Any:
        fields = {"id": "g1", "epoch": 1, "state": "recovering", "primary": "n1", "members": ["n1"], "learners": []}
        group: dict[str, Any] = dict.fromkeys(PublicGroup.__struct_fields__) | fields
        return map_of(groups=[PublicGroup(**group)])

    async def health(self) -> Any:
        return msgspec.structs.replace(health_of(), reasons=["group g1 is recovering"])


async def follow(monkeypatch: pytest.MonkeyPatch, *replies: ScrubStatus | BaseException) -> ScrubStatus:
    monkeypatch.setattr(scrub, "POLL_S", 0)
    monkeypatch.setattr(scrub, "STALLED_S", 0)
    db: Any = ScriptedScrub(*replies)
    return await scrub._until_ended(Call(Output(as_json=True), {}, None), db, RUNNING)


async def test_scrub_says_what_it_waits_for_and_outlasts_a_coordinator(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    finding = ScrubFinding("g1", "default", "s1", b"apple", "outvoted", ["n2"])
    found = msgspec.structs.replace(RUNNING, findings=[finding])
    status = await follow(monkeypatch, found, found, NoCoordinator("no coordinator runs"), ENDED)
    assert (status.scrub, status.findings) == (ENDED.scrub, [finding])
    assert capsys.readouterr().err.splitlines() == [
        "bus-kv: waiting for g1: group g1 is recovering; see bus-kv doctor",
        "bus-kv: waiting for the cluster: no coordinator runs",
    ]


async def test_an_interrupted_scrub_says_how_to_see_its_result(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(CommandFailed, match=r"the scrub goes on.*--follow"):
        await follow(monkeypatch, asyncio.CancelledError())


@pytest.mark.parametrize(("began_ms", "is_found"), [(2000, True), (4000, False)])
def test_a_finished_repair_counts_only_if_it_ended_after_the_scrub_began(began_ms: int, is_found: bool) -> None:
    status = ScrubStatus(replace(ENDED.scrub, began_ms=began_ms), 1, [], {"n1": repair_at("repaired")})
    assert scrub._has_found(status) is is_found


# ---- explain, and the console ----


def test_the_story_of_a_repair_has_each_step_and_the_obstacle() -> None:
    repair = Repair("1a2b", DAMAGE, "waiting", {"leaving": 2500, "waiting": 1000}, "auto_repair is off")
    assert [line.strip() for line in scrub._story("n1", repair)] == [
        "node n1 reported damage at 1970-01-01T00:00:01.000Z: a row is missing",
        "0 ms  the coordinator records it",
        "1,500 ms  it leaves its groups",
        "now  its repair waits, because auto_repair is off",
        "the repair is not finished; see `bus-kv doctor`",
    ]


def test_the_console_shows_findings_first_and_each_repair() -> None:
    results = {"g1": GroupScrub(1, 5), "g2": None, "g3": GroupScrub(1, 9, ("n1",))}
    shown = views._scrubs(stats_of(groups=[group_stats_of(id, scrub=result) for id, result in results.items()]))
    assert [(s["group"], s["checked_ms"], s["found"]) for s in shown] == [
        ("g3", 9, "damage on n1"),
        ("g2", None, "not checked yet"),
        ("g1", 5, "nothing"),
    ]
    assert views._repairs(stats_with(repair_at("leaving"))) == [
        {"node": "n1", "time_ms": 3000, "text": "a row is missing; it leaves its groups", "is_open": True}
    ]
