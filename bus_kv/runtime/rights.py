"""Turns NATS permission errors into replies to the affected requests.

The server reports a refused message asynchronously and names only its subject. Without this module the request would
simply time out. A refused reply or subscription affects no request of this process, so a node reports it in `health`.
"""

from __future__ import annotations

import re
from collections import OrderedDict

from bus_kv.core.machine import Responded
from bus_kv.errors import BusKVError, Forbidden, OutcomeUnknown
from bus_kv.knobs import SECOND_NS
from bus_kv.protocol.codec import encode_cbor
from bus_kv.subjects import Subjects

REQUESTS_MAX = 4096
"""Pending requests to track. The server reports a refusal immediately, so the newest are enough."""
REPORTED_NS = 300 * SECOND_NS
"""A refused message is reported for this long. NATS does not say when it would allow one again."""
_VIOLATION = re.compile(r'permissions violation for (publish|subscription) to "([^"]*)"')
"""Matches in lower case, because nats-py converts the server's text."""


class Rights:
    def __init__(self, user: str, inbox: str, root: str) -> None:
        """Track one connection. `user` appears in error messages; `inbox` is the prefix of the reply subjects."""
        self._user, self._inbox = user, inbox
        self._admin_prefix = Subjects(root).admin("")
        self._own_prefixes = ("$", f"{root}.".lower())
        self._pending: OrderedDict[int, str] = OrderedDict()
        """Correlation -> subject of each pending request."""
        self._allowed: set[str] = set()
        """Subjects on which a request has received a reply."""
        self.inbox_refusal: Forbidden | None = None
        """Set if the user may not subscribe to the inbox."""
        self._refused_subscription = self._refused_message = ""
        self._reported_until_ns = 0

    def on_request(self, correlation: int, subject: str) -> None:
        self._pending[correlation] = subject
        if len(self._pending) > REQUESTS_MAX:
            self._pending.popitem(last=False)

    def on_reply(self, correlation: int) -> None:
        subject = self._pending.pop(correlation, None)
        if subject is not None:
            self._allowed.add(subject)

    def on_error(self, error: Exception, now_ns: int = 0) -> list[Responded]:
        """Return error replies for the requests that a connection error affects."""
        violation = _VIOLATION.search(str(error).lower())
        if violation is None:
            return []
        action, refused = violation.groups()
        if action == "publish":
            self._refused_message = f"publish to {self._shown(refused)}"
            self._reported_until_ns = now_ns + REPORTED_NS
            return self._on_refused(refused)
        self._refused_subscription = f"subscribe to {self._shown(refused)}"
        if not refused.startswith(self._inbox.lower()):
            return []
        self.inbox_refusal = Forbidden(
            f"NATS does not let {self._user} subscribe to {self._inbox}.*, where replies arrive: set --inbox-prefix "
            "(inbox_prefix) to one that it may use, such as _INBOX_client; see bus-kv permissions"
        )
        sent = OutcomeUnknown(f"it may have been applied: {self.inbox_refusal.message}", retriable=False)
        return [self._fail(correlation, sent) for correlation in [*self._pending]]

    def on_disconnected(self) -> None:
        """A new connection subscribes again, perhaps with other rights."""
        self.inbox_refusal, self._refused_subscription = None, ""

    def forbidden(self, now_ns: int) -> str:
        """Return a refusal that is recent or still in effect, as in "publish to _R_.…", or ""."""
        is_recent = now_ns < self._reported_until_ns
        return self._refused_subscription or (self._refused_message if is_recent else "")

    def _shown(self, subject: str) -> str:
        """Shorten an inbox: all users can read `health`, and whoever knows an inbox can send replies to it."""
        if not subject.startswith(self._own_prefixes):
            subject = f"{subject.partition('.')[0][:64]}.…"
        return re.sub(r"^(_inbox|_r_|\$[a-z]+)", lambda found: found[0].upper(), subject)

    def _on_refused(self, refused: str) -> list[Responded]:
        pending = {number: name for number, name in self._pending.items() if name.lower() == refused}
        if not pending:
            return []
        subject = next(iter(pending.values()))
        failure: BusKVError = Forbidden(f"NATS does not let {self._user} publish to {subject}")
        if subject in self._allowed:
            # The permissions have just changed, so earlier requests may have been delivered.
            self._allowed.remove(subject)
            failure = OutcomeUnknown(f"it may have been applied: {failure.message} any more", retriable=False)
        elif subject.startswith(self._admin_prefix):
            advice = "connect as the user operator; see bus-kv permissions"
            failure = Forbidden(f"{failure.message}: {advice}")
        return [self._fail(number, failure) for number in pending]

    def _fail(self, correlation: int, failure: BusKVError) -> Responded:
        del self._pending[correlation]
        return Responded(correlation, encode_cbor(failure.to_body()))
