"""Turns NATS permission errors into replies to the affected requests.

The server reports a refused message asynchronously and names only its subject. Without this module the request would
simply time out.
"""

from __future__ import annotations

import re
from collections import OrderedDict

from bus_kv.core.machine import Responded
from bus_kv.errors import BusKVError, Forbidden, OutcomeUnknown
from bus_kv.protocol.codec import encode_cbor
from bus_kv.subjects import Subjects

REQUESTS_MAX = 4096
"""Pending requests to track. The server reports a refusal immediately, so the newest are enough."""
_VIOLATION = re.compile(r'permissions violation for (publish|subscription) to "([^"]*)"')
"""Matches in lower case, because nats-py converts the server's text."""


class Rights:
    def __init__(self, user: str, inbox: str, root: str) -> None:
        """Track one connection. `user` appears in error messages; `inbox` is the prefix of the reply subjects."""
        self._user, self._inbox = user, inbox
        self._admin_prefix = Subjects(root).admin("")
        self._pending: OrderedDict[int, str] = OrderedDict()
        """Correlation -> subject of each pending request."""
        self._allowed: set[str] = set()
        """Subjects on which a request has received a reply."""
        self.inbox_refusal: Forbidden | None = None
        """Set if the user may not subscribe to the inbox."""

    def on_request(self, correlation: int, subject: str) -> None:
        self._pending[correlation] = subject
        if len(self._pending) > REQUESTS_MAX:
            self._pending.popitem(last=False)

    def on_reply(self, correlation: int) -> None:
        subject = self._pending.pop(correlation, None)
        if subject is not None:
            self._allowed.add(subject)

    def on_error(self, error: Exception) -> list[Responded]:
        """Return error replies for the requests that a connection error affects."""
        violation = _VIOLATION.search(str(error).lower())
        if violation is None:
            return []
        action, refused = violation.groups()
        if action == "publish":
            return self._on_refused(refused)
        if not refused.startswith(self._inbox.lower()):
            return []
        self.inbox_refusal = Forbidden(
            f"NATS does not let {self._user} subscribe to {self._inbox}.*, where replies arrive: set --inbox-prefix "
            "(inbox_prefix) to one that it may use, such as _INBOX_client; see bus-kv permissions"
        )
        sent = OutcomeUnknown(
            f"it may have been applied: {self.inbox_refusal.message}", retriable=False
        )
        return [self._fail(correlation, sent) for correlation in [*self._pending]]

    def _on_refused(self, refused: str) -> list[Responded]:
        pending = {
            number: name for number, name in self._pending.items() if name.lower() == refused
        }
        if not pending:
            return []
        subject = next(iter(pending.values()))
        failure: BusKVError = Forbidden(f"NATS does not let {self._user} publish to {subject}")
        if subject in self._allowed:
            # The permissions have just changed, so earlier requests may have been delivered.
            self._allowed.remove(subject)
            failure = OutcomeUnknown(
                f"it may have been applied: {failure.message} any more", retriable=False
            )
        elif subject.startswith(self._admin_prefix):
            advice = "connect as the user operator; see bus-kv permissions"
            failure = Forbidden(f"{failure.message}: {advice}")
        return [self._fail(number, failure) for number in pending]

    def _fail(self, correlation: int, failure: BusKVError) -> Responded:
        del self._pending[correlation]
        return Responded(correlation, encode_cbor(failure.to_body()))
