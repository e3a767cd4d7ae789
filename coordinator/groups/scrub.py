"""Begins scrubs, and compares the members of each group (nodes/integrity/DESIGN.md, "Scrub").

A comparison takes *rounds*. In each, the primary logs a record, and every member sums the checksums of its records at
that position, by bucket. The next round divides the buckets that differ, until they name single keys. Equal members
need one round.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace
from functools import partial

from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.admin_replies import Problem, ScrubFinding, ScrubStatus
from bus_kv.protocol.codec import Position
from bus_kv.protocol.integrity import CHECKSUM_FORMAT, GroupScrub, Scrub
from bus_kv.protocol.messages.base import Refused, bind
from bus_kv.protocol.messages.scrub import BUCKETS_MAX, DEPTH_MAX, Compare, Comparing, FetchSums, Sums, SumsWanted
from bus_kv.protocol.ranges import PREFIX_BYTES, key_in
from bus_kv.protocol.shard_map import Group, GroupState, Member, ShardMap
from coordinator.context import CoordinatorContext
from coordinator.view import ClusterView

ROUND_TIMEOUT_NS = 60 * SECOND_NS
"""A member has to apply the record and flush. A comparison that fails is repeated after the same time."""
FETCH_RETRY_NS = SECOND_NS // 20
FINDINGS_MAX = 100
SHARDS_MAX = 10
"""Shards that the map names for one group."""


# ---- the map ----


def with_scrubs(map: ShardMap, view: ClusterView) -> ShardMap:
    """Begin a scrub that is due, record the results of comparisons, and end a scrub that has them all."""
    scrub, interval_ms = map.scrub or Scrub(), view.settings.scrub_interval_s * 1000
    is_due = view.scrubs.may_begin and 0 < interval_ms <= abs(view.now_ms - scrub.began_ms)  # a clock was ahead
    if is_due and not scrub.is_running and map.format >= CHECKSUM_FORMAT and map.groups:
        return with_new_scrub(map, view, is_urgent=False)
    if map.scrub is None:
        return map
    known = scrub.groups | view.scrubs.results
    groups = {id: _without_copies(known[id], group, view) for id, group in map.groups.items() if id in known}
    scrub = replace(scrub, groups=groups)
    if scrub.is_running and all(is_scrubbed(group, scrub) for group in map.groups.values()):
        scrub = replace(scrub, is_running=False, is_urgent=False)
    return map if scrub == map.scrub else replace(map, scrub=scrub)


def with_new_scrub(map: ShardMap, view: ClusterView, *, is_urgent: bool) -> ShardMap:
    last = map.scrub or Scrub()
    return replace(map, scrub=Scrub(last.number + 1, view.now_ms, True, is_urgent, last.groups))


def is_scrubbed(group: Group, scrub: Scrub) -> bool:
    return bool(group.carries) or (group.id in scrub.groups and scrub.groups[group.id].number == scrub.number)


def _without_copies(result: GroupScrub, group: Group, view: ClusterView) -> GroupScrub:
    """Forget a former member that is loading a snapshot. It will have other records."""
    copying = {m.node for m in group.learners if (report := view.report(group.id, m)) and report.copied}
    if copying.isdisjoint(result.agreed):
        return result
    members = {id: incarnation for id, incarnation in result.members.items() if id not in copying}
    return replace(result, members=members, agreed=tuple(id for id in result.agreed if id not in copying))


def scrub_status(map: ShardMap, view: ClusterView) -> ScrubStatus:
    """Return the reply to the verb `scrub`. Reading the files takes most of the time."""
    scrub = map.scrub or Scrub()
    nodes = sorted({member.node for group in map.groups.values() for member in group.members})
    read = sum([_fraction_read(id, scrub, view) for id in nodes]) / max(len(nodes), 1)
    compared = sum([is_scrubbed(group, scrub) for group in map.groups.values()]) / max(len(map.groups), 1)
    progress = round(0.9 * read + 0.1 * compared, 3) if scrub.is_running else 1.0
    findings = view.scrubs.findings if view.scrubs.number == scrub.number else []
    return ScrubStatus(scrub, progress, findings, {**map.repairs})


def _fraction_read(node: str, scrub: Scrub, view: ClusterView) -> float:
    if node in view.full or node in view.down:
        return 1.0  # it cannot check its files
    check = view.beats[node].check if node in view.beats else None
    return check.fraction if check and check.number == scrub.number else 0.0


# ---- comparisons ----


@dataclass(eq=False)
class _Comparison:
    group: Group
    number: int
    """That of the scrub."""
    members: list[Member]
    """Those that take part. One that is damaged and has no sums drops out."""
    wanted: SumsWanted = field(default_factory=lambda: SumsWanted(0, [0]))
    deadline_ns: int = 0
    sums: dict[str, dict[int, tuple[int, int, bytes | None]]] = field(default_factory=dict)
    """Node -> bucket -> (records, digest, token), in this round."""
    minorities: dict[bytes | None, set[str]] = field(default_factory=dict)
    """Token -> the members that were outvoted in any of its buckets, or all if one had no majority.

    None stands for the keys that were not named.
    """
    findings: list[ScrubFinding] = field(default_factory=list)


class Comparisons:
    """Compares one group at a time, and leaves the result in `view.scrubs`. A successor just compares again."""

    def __init__(self, context: CoordinatorContext) -> None:
        self._context, self._view = context, context.view
        self._running: _Comparison | None = None
        self._failed: dict[str, tuple[tuple[int, int], int]] = {}
        """Group -> its epoch and the number of the scrub at the last failure, and when to try again under the same."""

    def drive(self, map: ShardMap | None) -> None:
        """Begin the next comparison that is due. `map` is None on a standby."""
        view, results, running = self._view, self._view.scrubs.results, self._running
        if map is None or map.scrub is None:
            self._running = None
            results.clear()
            return
        for id in [*results]:
            if id not in map.groups or map.scrub.groups.get(id) == _without_copies(results[id], map.groups[id], view):
                del results[id]
        if running is not None:
            now = map.groups.get(running.group.id)
            if now and now.epoch == running.group.epoch and running.number == map.scrub.number:
                return
            self._running = None
        for id, group in sorted(map.groups.items()):
            if id not in results and self._is_due(group, map, map.scrub):
                self._running = _Comparison(group, map.scrub.number, [*group.members])
                self._begin_round(self._running)
                return

    def _is_due(self, group: Group, map: ShardMap, scrub: Scrub) -> bool:
        view, last = self._view, scrub.groups.get(group.id)
        failed_under, retry_ns = self._failed.get(group.id, (None, 0))
        if failed_under == (group.epoch, scrub.number) and self._context.now_ns < retry_ns:
            return False
        is_changing = group.carries or group.id in map.moving or group.state is not GroupState.ACTIVE
        if is_changing or not all(view.is_up(member) for member in group.members):
            return False
        if scrub.is_running and not is_scrubbed(group, scrub):
            return all(_fraction_read(member.node, scrub, view) == 1 for member in group.members)
        if any(member.node in view.damaged for member in group.members):
            return False
        known, members = last.members if last else {}, _incarnations(group)
        return members != known if last and last.is_disputed else not members.items() <= known.items()

    def _begin_round(self, comparison: _Comparison) -> None:
        group, comparison.sums = comparison.group, {}
        comparison.deadline_ns = self._context.now_ns + ROUND_TIMEOUT_NS
        self._context.query(group.primary, Compare(group.id, comparison.wanted), bind(self._on_logged, comparison))

    def _on_logged(self, comparison: _Comparison, reply: Comparing | Refused) -> None:
        if comparison is not self._running:
            return
        if isinstance(reply, Refused):
            self._fail(comparison, self._context.retry_ns)
        else:
            self._fetch(comparison, reply.position)

    def _fetch(self, comparison: _Comparison, position: Position) -> None:
        """Ask the next member. It flushes for its reply, so asking one at a time keeps the others free for writes."""
        if comparison is not self._running:
            return
        member = next((m for m in comparison.members if m.node not in comparison.sums), None)
        if member is None:
            self._judge(comparison)
            return
        request = FetchSums(comparison.group.id, position)
        self._context.query(member.node, request, bind(self._on_sums, comparison, position, member))

    def _on_sums(self, comparison: _Comparison, position: Position, member: Member, reply: Sums | Refused) -> None:
        context, node = self._context, member.node
        if comparison is not self._running:
            return
        if isinstance(reply, Refused) and node not in self._view.full and context.now_ns < comparison.deadline_ns:
            context.timers.start("sums", context.now_ns + FETCH_RETRY_NS, partial(self._fetch, comparison, position))
            return
        if isinstance(reply, Sums) and not comparison.wanted.depth:
            for token in reply.wrong:
                self._note(comparison, token, "checksum", [node])
        if isinstance(reply, Sums) and reply.buckets is not None:
            comparison.sums[node] = {bucket: (count, digest, token) for bucket, count, digest, token in reply.buckets}
        elif node in self._view.damaged:
            comparison.members.remove(member)
        else:
            is_urgent = context.map is not None and context.map.scrub is not None and context.map.scrub.is_urgent
            self._fail(comparison, context.retry_ns if is_urgent else ROUND_TIMEOUT_NS)
            return
        self._fetch(comparison, position)

    def _fail(self, comparison: _Comparison, pause_ns: int) -> None:
        group, self._running = comparison.group, None
        self._failed[group.id] = (group.epoch, comparison.number), self._context.now_ns + pause_ns

    def _judge(self, comparison: _Comparison) -> None:
        """Divide some of the buckets that differ in another round, and decide the others."""
        sums, depth, parents = comparison.sums, comparison.wanted.depth, list[int]()
        votes = {
            bucket: {node: own.get(bucket, (0, 0, None)) for node, own in sums.items()}
            for bucket in sorted({bucket for own in sums.values() for bucket in own})
        }
        minorities = {b: self._minority(comparison.group, own) for b, own in votes.items() if len({*own.values()}) > 1}
        # Two members may be wrong in different records of a bucket. So those without a majority are divided first.
        for bucket, minority in sorted(minorities.items(), key=lambda item: item[1] is not None):
            tokens = {token for count, _, token in votes[bucket].values() if count}
            if (None in tokens or len(tokens) > 1) and depth < DEPTH_MAX and len(parents) < BUCKETS_MAX:
                parents.append(bucket)
                continue
            for token in sorted(tokens, key=lambda token: token or b""):
                comparison.minorities.setdefault(token, set()).update(minority or sums)
        if parents:
            comparison.wanted = SumsWanted(depth + 1, parents)
            self._begin_round(comparison)
        else:
            self._finish(comparison)

    def _minority(self, group: Group, votes: dict[str, tuple[int, int, bytes | None]]) -> list[str] | None:
        """Return the members that a majority outvotes, or None if there is no majority.

        A copy has the faults of its source. So a member that has not agreed in an earlier comparison cannot help to
        outvote one that has. And members that are known to differ have no say against the others.
        """
        trusted = {vote for node, vote in votes.items() if self._view.damaged.get(node) != "differs"}
        if len(trusted) == 1:
            return sorted(node for node, vote in votes.items() if vote not in trusted)
        [(winner, count)] = Counter(votes.values()).most_common(1)
        minority = sorted(node for node, vote in votes.items() if vote != winner)
        last = self._last_result(group)
        proven = {m.node for m in group.members if m.node in last.agreed and last.members[m.node] == m.incarnation}
        proven = (proven & votes.keys()) - self._view.damaged.keys()
        against = len(proven.intersection(minority))
        has_majority = 2 * count > len(group.members) and (not against or len(proven) > 2 * against)
        return minority if has_majority else None

    def _last_result(self, group: Group) -> GroupScrub:
        scrub = self._context.map.scrub if self._context.map else None
        return (scrub and scrub.groups.get(group.id)) or GroupScrub(0, 0)

    def _note(self, comparison: _Comparison, token: bytes, problem: Problem, nodes: list[str]) -> None:
        map = self._context.map or ShardMap()
        keyspace = next((name for name, known in map.keyspaces.items() if token.startswith(known.prefix)), "")
        shard = map.shard_at(keyspace, token[PREFIX_BYTES:])
        finding = ScrubFinding(comparison.group.id, keyspace, shard.id if shard else "", key_in(token), problem, nodes)
        if finding not in comparison.findings:  # a record and its history have the same token
            comparison.findings.append(finding)

    def _verdict(self, comparison: _Comparison) -> tuple[set[str], bool]:
        """Return the outvoted members, and whether a key has no majority. Nobody is outvoted in that case.

        Each version of a key has its own bucket, in which "absent" may win. So the same majority has to win them all.
        """
        known = {node for node, kind in self._view.damaged.items() if kind == "differs"}
        unnamed, outvoted, is_disputed = comparison.minorities.get(None, set()), set[str](), False
        for token, nodes in comparison.minorities.items():
            losers = nodes | unnamed
            has_majority = losers <= known or 2 * len(losers) < len(comparison.group.members)
            outvoted, is_disputed = outvoted | nodes, is_disputed or not has_majority
            if token is not None and has_majority:
                self._note(comparison, token, "outvoted", sorted(nodes))
            elif token is not None:
                self._note(comparison, token, "disputed", sorted(comparison.sums))
        return set() if is_disputed else outvoted, is_disputed

    def _finish(self, comparison: _Comparison) -> None:
        group, view, self._running = comparison.group, self._view, None
        result, (outvoted, is_disputed) = self._last_result(group), self._verdict(comparison)
        if result.number != comparison.number or not result.checked_ms:
            result = GroupScrub(comparison.number, view.now_ms)
        members = _incarnations(group)
        damaged = outvoted | (members.keys() & view.damaged.keys())
        if is_disputed:  # the dispute must not be decided by a second try
            last = self._last_result(group)
            agreed = {id for id in last.agreed if last.members[id] == members.get(id)} - damaged
        else:
            agreed = members.keys() - damaged
        shards = {finding.shard for finding in comparison.findings} - {""}
        view.scrubs.results[group.id] = replace(
            result,
            damaged=tuple(sorted({*result.damaged, *damaged})),
            shards=tuple(sorted({*result.shards, *shards})[:SHARDS_MAX]),
            members=members,
            agreed=tuple(sorted(agreed)),
            outvoted=tuple(sorted(outvoted)),
            is_disputed=is_disputed,
        )
        before = view.scrubs.findings if view.scrubs.number == comparison.number else []
        view.scrubs.number, view.scrubs.findings = comparison.number, [*before, *comparison.findings][:FINDINGS_MAX]
        if outvoted or is_disputed:
            verdict = "there is no majority" if is_disputed else f"{', '.join(sorted(outvoted))} is outvoted"
            self._context.effects.warn(f"the replicas of group {group.id} differ: {verdict}; see `bus-kv doctor`")


def _incarnations(group: Group) -> dict[str, str]:
    return {member.node: member.incarnation for member in group.members}
