"""Exponential backoff after failed or aborted autoscale operations.

An abort is an operator's decision, so it backs off for longer than a failure, which may be transient.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from scalable.domain.autoscale.decision import Guard, GuardCode
from scalable.domain.topics.operations import Outcome

INITIAL_WAIT_SECONDS: Mapping[Outcome, float] = {Outcome.FAILED: 60.0, Outcome.ABORTED: 600.0}
MAX_WAIT_SECONDS = 3_600.0
FAILURE_WINDOW_SECONDS = 86_400
"""How long an unsuccessful operation counts towards the backoff. Much longer than the maximum wait."""

_CODES: Mapping[Outcome, GuardCode] = {
    Outcome.FAILED: GuardCode.OPERATION_FAILED,
    Outcome.ABORTED: GuardCode.OPERATION_ABORTED,
}


@dataclass(frozen=True, slots=True)
class FailureBackoff:
    """The number of unsuccessful operations of one kind on a segment, and the latest outcome and time."""

    outcome: Outcome
    count: int
    at_ms: int

    @property
    def wait_seconds(self) -> float:
        """The delay before the next attempt. It doubles with each failure, up to one hour."""
        doublings = min(self.count - 1, 10)
        return min(INITIAL_WAIT_SECONDS[self.outcome] * (1 << doublings), MAX_WAIT_SECONDS)

    def guard(self, rule: str, segment_id: int, now_ms: int) -> Guard | None:
        """Return the guard that blocks another attempt, or None if the backoff has expired."""
        until_ms = self.at_ms + round(self.wait_seconds * 1000)
        if now_ms >= until_ms:
            return None
        waited = (now_ms - self.at_ms) / 1000
        detail = f"{self.count} failed or aborted in the last 24 hours"
        code = _CODES[self.outcome]
        return Guard(code, rule, (segment_id,), waited, self.wait_seconds, until_ms, detail)


FailureBackoffs = Mapping[tuple[str, int], FailureBackoff]
"""Keyed by (operation kind, segment ID)."""
