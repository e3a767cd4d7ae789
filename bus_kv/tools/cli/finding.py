"""One line of `bus-kv doctor`."""

from dataclasses import dataclass
from typing import Self


@dataclass(frozen=True, slots=True)
class Finding:
    check: str
    ok: bool
    found: str
    advice: str | None = None
    warning: bool = False
    """Nothing has failed, but the layout has a risk. The operator may have chosen it, so the finding is `ok`."""
    unknown: bool = False
    """The check could not run, so the finding is not `ok`."""

    @classmethod
    def not_checked(cls, check: str, reason: str, advice: str) -> Self:
        return cls(check, False, f"not checked: {reason}", advice, unknown=True)

    @property
    def result(self) -> str:
        return "UNKNOWN" if self.unknown else "PROBLEM" if not self.ok else "WARNING" if self.warning else "ok"
