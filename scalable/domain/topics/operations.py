"""Changes of a layout as durable operations: kinds, phases, and the one table of transitions between them.

A data plane inside the metadata database commits an operation in one step (PLANNED, COMMITTED, NOTIFIED);
for one outside it every effect is a phase of its own. TERMINATING is recorded before the first parent is
terminated. It is the point of no return, from which an operation only goes forward.
"""

from __future__ import annotations

from enum import StrEnum


class OperationKind(StrEnum):
    """What an operation does to the layout."""

    SPLIT = "SPLIT"
    MERGE = "MERGE"
    REBUCKET = "REBUCKET"


class Phase(StrEnum):
    """What is recorded as done; the effect of the next phase may have happened without being recorded."""

    PLANNED = "PLANNED"
    COMMITTED = "COMMITTED"
    NOTIFIED = "NOTIFIED"


class Outcome(StrEnum):
    """How an operation ended."""

    SUCCEEDED = "SUCCEEDED"
    ABORTED = "ABORTED"
    FAILED = "FAILED"


def may_abort(phase: Phase) -> bool:
    """Return whether an operation in this phase can be aborted. A committed layout is never reverted."""
    return phase is Phase.PLANNED
