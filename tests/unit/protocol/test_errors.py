"""Errors: their codes, attributes and wire format."""

import pytest

from bus_kv.errors import CODES, BusKVError, Conflict, ConsistencyNotMet, Internal, from_body
from bus_kv.protocol.replies import failure_headers

DEFINITE = {
    "MALFORMED_REQUEST": 400,
    "UNKNOWN_VERB": 404,
    "KEY_TOO_LARGE": 413,
    "VALUE_TOO_LARGE": 413,
    "PRECONDITION_FAILED": 412,
    "CONFLICT": 409,
    "NO_SHARD": 404,
    "SHARD_UNKNOWN": 404,
    "NODE_UNKNOWN": 404,
    "KEYSPACE_UNKNOWN": 404,
    "FORBIDDEN": 403,
    "NOT_PRIMARY": 421,
    "WRONG_SHARD": 421,
    "STALE_EPOCH": 421,
    "SHARD_UNAVAILABLE": 503,
    "OVERLOADED": 429,
    "SQL_REFUSED": 403,
    "SQL_FAILED": 400,
    "CURSOR_TOO_OLD": 410,
    "QUOTA_EXCEEDED": 507,
}
INDEFINITE = {"OUTCOME_UNKNOWN": 504, "CONSISTENCY_NOT_MET": 424, "INTERNAL": 500}
LOCAL = ("CLIENT_CLOSED", "VALUE_MISMATCH", "LOCK_TIMEOUT", "LOCK_LOST", "SESSION_LOST")
RETRIABLE = {"NOT_PRIMARY", "WRONG_SHARD", "STALE_EPOCH", "SHARD_UNAVAILABLE", "OVERLOADED", "OUTCOME_UNKNOWN"}


def test_the_codes_are_those_of_the_contract() -> None:
    codes = {code: cls.status for code, cls in CODES.items()}
    assert codes == DEFINITE | INDEFINITE | dict.fromkeys(LOCAL, 500), "which never travel"


@pytest.mark.parametrize("code", CODES)
def test_each_class_has_the_attributes_of_its_code(code: str) -> None:
    error = CODES[code]("what to do")
    assert error.definite is (code in {*DEFINITE, *LOCAL})
    assert error.retriable is (code in RETRIABLE)
    assert error.to_body() == {"code": code, "message": "what to do", "retry": code in RETRIABLE}


@pytest.mark.parametrize("code", ["NOT_PRIMARY", "WRONG_SHARD", "STALE_EPOCH"])
def test_routing_errors_refresh_the_map(code: str) -> None:
    assert CODES[code].refreshes_map


@pytest.mark.parametrize("code", CODES)
def test_an_error_round_trips(code: str) -> None:
    error = from_body(CODES[code]("text", met="quorum").to_body())
    assert type(error) is CODES[code]
    assert (error.message, error.detail) == ("text", {"met": "quorum"})


def test_details_travel_in_the_body() -> None:
    error = ConsistencyNotMet("text", met="quorum", version=[1, 2])
    assert error.to_body()["version"] == [1, 2]
    assert error.to_body()["met"] == "quorum"


def test_a_conflict_is_retriable_per_instance() -> None:
    assert from_body(Conflict("locked", retriable=True).to_body()).retriable is True
    assert from_body(Conflict("read again").to_body()).retriable is False


def test_an_unknown_code_is_indefinite() -> None:
    error = from_body({"code": "NEW", "message": "text", "retry": True})
    assert type(error) is Internal
    assert "NEW: text" in error.message
    assert error.retriable
    assert not from_body({"code": "NEW", "retry": False}).retriable


@pytest.mark.parametrize("message", ["plain", "größer ☃", "two\r\nlines", "a\x00b", "\x7f\x1b[0m"])
def test_headers_are_one_line_of_printable_ascii(message: str) -> None:
    headers = failure_headers(Internal(message))
    text = headers["Nats-Service-Error"]
    assert text.startswith("INTERNAL: ")
    assert text.isascii()
    assert text.isprintable()
    assert headers["Nats-Service-Error-Code"] == "500"


def test_every_error_is_a_bus_kv_error() -> None:
    assert all(issubclass(cls, BusKVError) for cls in CODES.values())
