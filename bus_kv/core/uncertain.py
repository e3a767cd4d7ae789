"""Whether something that was sent, perhaps more than once, may have been applied."""

from __future__ import annotations

from bus_kv.errors import BusKVError, OutcomeUnknown, from_body


class Uncertain:
    """Mixed into whatever is sent and may have to be sent again.

    An attempt that was given up on without an answer may still be applied, now or later. From then on a refusal is
    definite only if the group has judged the request: that is the result of every copy. Any other refusal is about the
    copy that it answers.
    """

    unanswered = False

    @property
    def is_read(self) -> bool:
        """A read is never applied: nothing about it can be in doubt."""
        raise NotImplementedError

    @property
    def request_id(self) -> str | None:
        """Under which it is sent, every time."""
        raise NotImplementedError

    def abandon(self) -> None:
        """An attempt was given up on without an answer."""
        self.unanswered = not self.is_read

    def note(self, failure: BusKVError) -> None:
        """An attempt was answered with this failure."""
        if not failure.definite:
            self.abandon()

    def verdict(self, failure: BusKVError) -> BusKVError:
        """What to tell the caller when `failure` is the end of it."""
        if self.unanswered and failure.definite and not failure.is_judged:
            failure = OutcomeUnknown(
                "an earlier attempt may have been applied; send it again with the same request_id to "
                f"learn (the last attempt: {failure.message})"
            )
        if isinstance(failure, OutcomeUnknown) and self.request_id and failure.request_id is None:
            return from_body({**failure.to_body(), "request_id": self.request_id})
        return failure
