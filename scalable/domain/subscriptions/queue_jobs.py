"""What an operator sees of a queue's backlog. A *job* is an unacknowledged message of a queue.

A job is *ready* if a consumer can get it now, and *running* while a consumer has a claim on it. Otherwise it
waits for its due time: it is *retrying* if it was delivered before, and *scheduled* if not.
"""

from collections.abc import Mapping
from typing import Literal, NamedTuple

JobState = Literal["ready", "running", "retrying", "scheduled"]
STATES: tuple[JobState, ...] = ("ready", "running", "retrying", "scheduled")


class QueueJobs(NamedTuple):
    """Consecutive jobs of one stored batch that share their state.

    Attributes:
        due_at_ms: Since when or from when they are ready. For running jobs, when the claim expires.
        attempts: The deliveries so far. Those that were lost with a consumer count too.
        claimant: For running jobs, the consumer, as `claimants.to_claimant` names it.
        claimed_at_ms: For running jobs, when the consumer got them, if that was recorded.
        is_reserved: Whether an open transaction has acknowledged them. They then count as running.
        may_run: Whether a handler may still have them although they have no claim, as after a timeout.
        error: The last error that a consumer has reported for the first job.
    """

    segment_id: int
    first: int
    end: int
    base_offset: int
    state: JobState
    due_at_ms: int
    attempts: int
    claimant: str | None
    claimed_at_ms: int | None
    is_reserved: bool
    may_run: bool
    error: str | None

    @property
    def offsets(self) -> range:
        return range(self.first, self.end)


class JobCount(NamedTuple):
    """Unless it `is_exact`, there may be more `jobs`."""

    jobs: int = 0
    is_exact: bool = True

    def plus(self, other: JobCount) -> JobCount:
        return JobCount(self.jobs + other.jobs, self.is_exact and other.is_exact)


class Sample(NamedTuple):
    """The jobs that a bounded scan has found, those of them that are scheduled, and whether it has ended."""

    jobs: int
    scheduled: int
    is_complete: bool


def count_states(samples: Mapping[str, Sample], *, reached: int, unreached: int) -> dict[JobState, JobCount]:
    """Divide one cursor's jobs by state. `samples` has the groups of `segment_count_jobs`.

    The totals are known, so one large group is what the small ones leave.
    """
    counts = {state: JobCount(samples[state].jobs, samples[state].is_complete) for state in STATES}
    large_states = [state for state in STATES if not counts[state].is_exact]
    if len(large_states) == 1:
        others = sum(count.jobs for count in counts.values() if count.is_exact)
        counts[large_states[0]] = JobCount(reached - others)

    first, delayed = samples["next"], samples["delayed"]
    is_exact = first.is_complete or delayed.is_complete
    scheduled = max(first.scheduled, delayed.scheduled)
    ready = unreached - scheduled if is_exact else first.jobs - first.scheduled

    counts["scheduled"] = counts["scheduled"].plus(JobCount(scheduled, is_exact))
    counts["ready"] = counts["ready"].plus(JobCount(ready, is_exact))
    return counts
