"""The kinds, phases and outcomes of layout operations (PIP-468)."""

from enum import StrEnum
from typing import Literal

OperationStatus = Literal["UNFINISHED", "SUCCEEDED", "ABORTED", "FAILED"]

WRITE_PAUSE = "WRITE_PAUSE"
"""The timing that reports how long the parents' producers were blocked. It is part of COMMITTED."""


class OperationKind(StrEnum):
    SPLIT = "SPLIT"
    MERGE = "MERGE"
    REBUCKET = "REBUCKET"


class Phase(StrEnum):
    """The last completed step of an operation.

    PLANNED means that the plan is stored. COMMITTED means that the new layout is in effect. NOTIFIED means
    that the subscriptions have been reconciled with it.
    """

    PLANNED = "PLANNED"
    COMMITTED = "COMMITTED"
    NOTIFIED = "NOTIFIED"


class Outcome(StrEnum):
    SUCCEEDED = "SUCCEEDED"
    ABORTED = "ABORTED"
    FAILED = "FAILED"


def may_abort(phase: Phase) -> bool:
    """Return whether an operation in this phase can be aborted. A committed layout is never reverted."""
    return phase is Phase.PLANNED
