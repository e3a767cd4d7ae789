"""NATS permission errors become replies to the affected requests."""

from nats.errors import Error

from bus_kv.core.machine import Responded
from bus_kv.protocol.codec import decode_cbor
from bus_kv.runtime.rights import REPORTED_NS, REQUESTS_MAX, Rights

SQL, PUT = "Bkv.sql", "Bkv.put"


def refused(subject: str) -> Error:
    return Error(f'nats: permissions violation for publish to "{subject.lower()}"')


def codes(answers: list[Responded]) -> list[tuple[int, str, bool]]:
    told = [(answer.correlation, decode_cbor(answer.body or b"")) for answer in answers]
    return [(correlation, fields["code"], fields["retry"]) for correlation, fields in told]


def test_a_refusal_fails_the_requests_to_that_subject() -> None:
    rights = Rights("user u", "_INBOX.x", "bkv")
    for correlation, subject in ((1, SQL), (2, PUT), (3, SQL)):
        rights.on_request(correlation, subject)
    forbidden = [(1, "FORBIDDEN", False), (3, "FORBIDDEN", False)]
    assert codes(rights.on_error(refused(SQL))) == forbidden
    assert rights.on_error(refused(SQL)) == [], "each is reported once"
    assert rights.on_error(refused("bkv.event.suspect.n1")) == [], "an event is not a request"
    assert rights.on_error(Error("nats: slow consumer")) == []


def test_a_request_sent_before_a_permission_change_has_an_unknown_outcome() -> None:
    rights = Rights("user u", "_INBOX.x", "bkv")
    for correlation in (1, 2, 3):
        rights.on_request(correlation, PUT)
    rights.on_reply(1)
    unknown = [(2, "OUTCOME_UNKNOWN", False), (3, "OUTCOME_UNKNOWN", False)]
    assert codes(rights.on_error(refused(PUT))) == unknown
    rights.on_request(4, PUT)
    assert codes(rights.on_error(refused(PUT))) == [(4, "FORBIDDEN", False)]


def test_a_forbidden_inbox_makes_pending_outcomes_unknown() -> None:
    rights = Rights("user u", "_INBOX.x", "bkv")
    rights.on_request(1, PUT)
    assert rights.on_error(Error('nats: permissions violation for subscription to "$srv.ping"')) == []
    assert rights.inbox_refusal is None
    violation = 'nats: permissions violation for subscription to "_inbox.x.*" (sid "1")'
    assert codes(rights.on_error(Error(violation))) == [(1, "OUTCOME_UNKNOWN", False)]
    assert rights.inbox_refusal is not None


def test_the_number_of_tracked_requests_is_bounded() -> None:
    rights = Rights("user u", "_INBOX.x", "bkv")
    for correlation in range(2 * REQUESTS_MAX):
        rights.on_request(correlation, PUT)
    assert len(rights.on_error(refused(PUT))) == REQUESTS_MAX


def test_a_refused_reply_is_reported_for_a_while_and_a_subscription_until_the_reconnect() -> None:
    rights = Rights("user u", "_INBOX.x", "bkv")
    rights.on_error(refused("_R_.secret.1"), 7)
    assert rights.forbidden(REPORTED_NS) == "publish to _R_.…"
    assert rights.forbidden(REPORTED_NS + 7) == ""
    rights.on_error(Error('nats: permissions violation for subscription to "bkv.put.>"'), 7)
    assert rights.forbidden(9 * REPORTED_NS) == "subscribe to bkv.put.>"
    rights.on_disconnected()
    assert rights.forbidden(9 * REPORTED_NS) == ""
