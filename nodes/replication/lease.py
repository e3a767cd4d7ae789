"""The read lease: a primary answers reads at QUORUM without a read-index round (RL1–RL6 in docs/invariants.md).

Each acknowledgement of a member carries a *grant*: "no later epoch opens with my seal until this many milliseconds
after your message has arrived". The member keeps that promise by telling the coordinator, in its reply to a seal, how
much of the grant is left. The coordinator waits that long (coordinator/groups/failover.py).

    primary      sends ├──────── trusts 90 % of the grant ────────┤
    member         receives ├─────────────── the grant ────────────────┤
                                         sealed ├────── the rest ──────┤
    coordinator                                    ├────── waits ─────────┤ open

Every seal quorum includes one of any W members. So while the primary has the grants of W−1 followers, and is not sealed
itself, no other primary has committed a write. Clocks are never compared; only their rates must differ by less than
10 %. The idea is from Gray and Cheriton, "Leases" (1989), and section 6.4.1 of Ongaro's dissertation on Raft (2014).
"""

from __future__ import annotations

from bus_kv.core.timers import NEVER_NS
from bus_kv.knobs import MILLISECOND_NS, READ_LEASE_MS_MAX, SECOND_NS, Knobs
from bus_kv.protocol.shard_map import Group, ShardMap, settings_of

TRUSTED_NS_PER_MS = MILLISECOND_NS * 9 // 10
"""The primary trusts 90 % of a grant. The other 10 % allow for clocks that run at different rates (RL1)."""
READING_NS = SECOND_NS
"""The lease is renewed while two reads lie within this time. Rarer reads are cheaper with a round each (RL6)."""
ROUND_TRIPS = 5
"""A grant is this many `round_trip_ms` longer. A renewal starts at half of it, and must return before 90 %."""


class ReadLease:
    """One replica's part in the lease: what it has granted as a follower, and what it holds as the primary."""

    def __init__(self, now_ns: int) -> None:
        self._length_ms = self._granted_until_ns = 0
        self.epoch = 0
        """The epoch that this replica serves as the primary, or 0."""
        self.until_ns = 0
        """The end of the primary's lease."""
        self.renew_ns = NEVER_NS
        """The time at which `take_renewal` is due."""
        self._needed = 0
        """Number of followers whose grants make a lease. It is W−1, because a seal quorum has only n−W+1 members."""
        self._trusted_until_ns: dict[str, int] = {}
        """Follower -> the end of the trusted part of its grants."""
        self._read_ns = self._reading_until_ns = 0
        self._is_kept = False
        """Whether the lease is renewed without reads too. Between regions a round would delay a rare read."""
        self.assume_longest_grant(now_ns)

    def on_map(self, map: ShardMap, knobs: Knobs) -> None:
        """Adopt the length of grants, which is 0 without a lease. Earlier grants stay in force (RL3)."""
        is_on = settings_of(map, knobs).read_lease
        length_ms = min(knobs.read_lease_ms + ROUND_TRIPS * map.round_trip_ms, READ_LEASE_MS_MAX)
        self._length_ms, self._is_kept = length_ms if is_on else 0, map.round_trip_ms > 0
        if not is_on:
            self.until_ns, self.renew_ns = 0, NEVER_NS

    # ---- a follower ----

    def grant(self, arrived_ns: int) -> int:
        """Grant a lease from the arrival of the primary's latest message. Return its milliseconds (RL1)."""
        self._granted_until_ns = max(self._granted_until_ns, arrived_ns + self._length_ms * MILLISECOND_NS)
        return self._length_ms

    def assume_longest_grant(self, now_ns: int) -> None:
        """Allow for the grants of an earlier process or replica. They are not on disk (RL3)."""
        self._granted_until_ns = now_ns + READ_LEASE_MS_MAX * MILLISECOND_NS

    def rest_ms(self, now_ns: int) -> int:
        """Return what is left of all grants of this replica, in any epoch, rounded up (RL3)."""
        return max(-((now_ns - self._granted_until_ns) // MILLISECOND_NS), 0)

    # ---- the primary ----

    def begin(self, group: Group) -> None:
        """Start to collect grants, as the primary of an ACTIVE epoch. A single member needs none."""
        self.epoch, self._needed = group.epoch, group.quorum - 1
        self._trusted_until_ns = {member.node: 0 for member in group.members if member.node != group.primary}

    def give_up(self) -> None:
        """End the lease. A primary does this before it reports a seal or fails its requests (RL4)."""
        self.epoch = self.until_ns = self._needed = 0
        self.renew_ns, self._trusted_until_ns = NEVER_NS, {}

    def on_grant(self, node: str, sent_ns: int, length_ms: int) -> None:
        """Count a grant from the time at which the primary sent the acknowledged message (RL1)."""
        trusted = self._trusted_until_ns
        if self._length_ms and node in trusted:  # no seal asks a learner
            trusted[node] = max(trusted[node], sent_ns + length_ms * TRUSTED_NS_PER_MS)
            self.until_ns = sorted(trusted.values())[-self._needed]
            if self._is_kept and self.renew_ns == NEVER_NS:
                self.renew_ns = sent_ns + self._length_ms * MILLISECOND_NS // 2

    def covers_read(self, now_ns: int) -> bool:
        """Note a read, and return whether it needs no round. The clock must be read after its arrival (RL2)."""
        self._reading_until_ns, self._read_ns = self._read_ns + READING_NS, now_ns
        is_covered = now_ns < self.until_ns
        if self.renew_ns == NEVER_NS and now_ns < self._reading_until_ns and self._length_ms and self._needed:
            # The round of a read that is not covered brings new grants.
            self.renew_ns = now_ns if is_covered else now_ns + self._length_ms * MILLISECOND_NS // 2
        return is_covered

    def take_renewal(self, now_ns: int) -> bool:
        """Return whether to start a round for new grants: when half a grant has passed, while reads go on (RL6)."""
        if now_ns >= self._reading_until_ns and not self._is_kept:
            self.renew_ns = NEVER_NS
            return False
        half_ns = self._length_ms * MILLISECOND_NS // 2
        due_ns = self.until_ns - self._length_ms * TRUSTED_NS_PER_MS + half_ns  # writes bring grants too
        self.renew_ns = due_ns if now_ns < due_ns else now_ns + half_ns
        return due_ns <= now_ns
