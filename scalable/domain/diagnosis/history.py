"""The problems that have ended."""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from scalable.domain.diagnosis.problems import Problem
from scalable.domain.load import MINUTE_MS

RETENTION_DAYS = 30
RETENTION_MS = RETENTION_DAYS * 86_400_000
RECURRENCE_MS = 5 * MINUTE_MS
"""A problem that ends again within this time extends its last entry, so that flapping adds few entries."""


@dataclass(frozen=True, slots=True)
class EndedProblem:
    """A period in which a problem had one cause and severity. It starts at `problem.started_at_ms`.

    `problem` is the last description. `entry_id` is None until the entry is stored.
    """

    problem: Problem
    ended_at_ms: int
    occurrences: int = 1
    entry_id: int | None = None

    @classmethod
    def at(cls, problem: Problem, *, now_ms: int) -> EndedProblem:
        """End the period that began with the problem, or with its last change."""
        started_at_ms = problem.changed_at_ms or problem.started_at_ms
        period = replace(problem, started_at_ms=started_at_ms, changed_at_ms=None)
        return cls(period, max(now_ms, started_at_ms))


def has_changed(old: Problem, new: Problem) -> bool:
    """Return whether a new description of a problem starts another period."""
    return _identify(old) != _identify(new)


def join_recurrences(ended: Iterable[EndedProblem], recent: Iterable[EndedProblem]) -> list[EndedProblem]:
    """Return the entries to store. One that repeats a `recent` entry takes its id and its start."""
    previous = {_identify(entry.problem): entry for entry in recent}

    entries = []
    for entry in ended:
        earlier = previous.get(_identify(entry.problem))
        if earlier is None:
            entries.append(entry)
            continue

        problem = replace(entry.problem, started_at_ms=earlier.problem.started_at_ms)
        entries.append(EndedProblem(problem, entry.ended_at_ms, earlier.occurrences + 1, earlier.entry_id))
    return entries


def _identify(problem: Problem) -> tuple[object, ...]:
    return *problem.key, problem.cause, problem.severity
