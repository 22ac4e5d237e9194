"""What a topic owes its subscriptions, kept in memory. Each check raises `AssertionError`.

For each subscription, a confirmed message is acknowledged, still waiting, dead-lettered, or dropped for a
reason that the operator chose and the statistics count. Ordered subscriptions receive each key in order,
and in one consumer at a time. A stuck key holds up no other.
"""

import time
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

from scalable.client.admin.subscriptions import Kind

LATE_SECONDS = 3600
"""A delay that outlasts the test."""
QUOTA_BYTES = 120_000
QUOTA_CACHE_SECONDS = 3
"""How long a quota may still apply after its removal."""


class State(Enum):
    CONFIRMED = auto()
    UNCOMMITTED = auto()
    ABORTED = auto()
    UNKNOWN = auto()
    """The send failed, so the message may or may not be stored."""


@dataclass(eq=False)
class Job:
    """A message. `number` follows the order of the sends, and `batch` is the first number of its send."""

    number: int
    batch: int
    key: str | None
    origin: str
    size_bytes: int
    is_bad: bool
    delay_seconds: int
    sent_at: float = field(default_factory=time.time)
    state: State = State.UNKNOWN

    def __repr__(self) -> str:
        return f"#{self.number}({self.key} from {self.origin}, delay {self.delay_seconds}, {self.state.name})"


@dataclass
class Ledger:
    """The state of every job for one subscription, over all installations.

    Attributes:
        owed: Confirmed, and not yet acknowledged, dead-lettered, skipped or counted as dropped.
        repeatable: May arrive although they are not owed, for example after an acknowledgement in doubt.
        droppable: Were owed while a TTL or a quota was allowed to delete them.
        abandoned: May have used up an attempt for another reason than a bad job in the same batch.
        seen: Were delivered at least once, or were passed by a seek.
        dropped: How many jobs the statistics must count as dropped.
        shares_progress: False once the subscription was recreated, which separates it from a peer's copy.
        stuck_key: The consumers receive the jobs with this key, but do not acknowledge them.
    """

    name: str
    kind: Kind
    is_exclusive: bool = False
    owed: set[Job] = field(default_factory=set)
    repeatable: set[Job] = field(default_factory=set)
    droppable: set[Job] = field(default_factory=set)
    abandoned: set[Job] = field(default_factory=set)
    seen: set[Job] = field(default_factory=set)
    dropped: int = 0
    shares_progress: bool = True
    stuck_key: str | None = None

    @property
    def is_queue(self) -> bool:
        return self.kind == "QUEUE"

    @property
    def is_stream(self) -> bool:
        return self.kind == "STREAM"

    @property
    def due(self) -> set[Job]:
        return {job for job in self.owed if not self.is_late(job)}

    def is_late(self, job: Job) -> bool:
        return self.is_queue and job.delay_seconds == LATE_SECONDS

    def is_stuck(self, job: Job) -> bool:
        return job.key is not None and job.key == self.stuck_key

    def fails(self, job: Job) -> bool:
        """Only queues have dead letters, so the other consumers accept bad jobs."""
        return self.is_queue and job.is_bad

    def is_in_doubt(self, job: Job) -> bool:
        return job in self.droppable or job in self.repeatable or job.state is State.UNKNOWN

    def finish(self, jobs: Collection[Job], *, certain: bool) -> None:
        self.owed.difference_update(jobs)
        if not certain:
            self.repeatable.update(jobs)

    def unaccounted(self, *, stored: Collection[Job], counted: int) -> list[Job]:
        """Return the owed jobs that are neither waiting in `stored` nor covered by the `counted` drops."""
        assert self.droppable or not counted, f"{self.name} counts {counted} drops that nobody chose."
        gone = self._gone(stored)
        if gone <= self.droppable and self.dropped + len(gone) <= counted:
            return []
        return sorted(gone - self.droppable or gone, key=lambda job: job.number)

    def write_off(self, *, stored: Collection[Job]) -> None:
        """Record the drops once nothing is unaccounted for."""
        gone = self._gone(stored)
        self.dropped += len(gone)
        self.finish(gone, certain=False)

    def _gone(self, stored: Collection[Job]) -> set[Job]:
        return {job for job in self.owed if not (self.is_late(job) and job in stored)}


class Model:
    """The jobs, subscriptions and limits of one topic.

    Attributes:
        may_be_absent: Jobs that an installation need not deliver, because the other one does.
    """

    def __init__(self, ledgers: Iterable[Ledger], *, is_replicated: bool) -> None:
        self.ledgers, self.is_replicated = list(ledgers), is_replicated
        self.jobs: list[Job] = []
        self.may_be_absent: set[tuple[Job, str]] = set()
        self._quota: dict[str, Any] = {}
        self._removed_quotas: list[tuple[dict[str, Any], float]] = []

    def add_jobs(
        self,
        keys: Sequence[str | None],
        *,
        origin: str,
        size_bytes: int,
        bad: int = -1,
        delay_seconds: int = 0,
    ) -> list[Job]:
        """Add the jobs of one send. The job with the index `bad` fails whenever a queue delivers it."""
        first = len(self.jobs)
        self.jobs += [
            Job(first + index, first, key, origin, size_bytes, index == bad, delay_seconds)
            for index, key in enumerate(keys)
        ]
        self._mark_droppable()
        return self.jobs[first:]

    def confirm(self, jobs: Collection[Job]) -> None:
        for job in jobs:
            job.state = State.CONFIRMED
        for ledger in self.ledgers:
            ledger.owed.update(jobs)
        self._mark_droppable()

    def set_quota(self, quota: dict[str, Any]) -> None:
        self._removed_quotas.append((self._quota, time.monotonic()))
        self._quota = quota
        self._mark_droppable()

    def move(self, ledger: Ledger, *, skipped: Collection[Job], replayed: Collection[Job]) -> None:
        """Apply a seek. Prefetched messages and a peer's copies can still arrive afterwards."""
        ledger.finish(skipped, certain=False)
        ledger.owed.update(job for job in replayed if job.state is State.CONFIRMED)
        ledger.seen.update(skipped, replayed)
        self._mark_droppable()

    def check_rejection(self) -> None:
        assert any("action" in quota for quota in self._quotas()), "A send was rejected without a quota."

    def check_delivery(self, ledger: Ledger, job: Job) -> None:
        assert job.state in (State.CONFIRMED, State.UNKNOWN), f"{ledger.name} received {job}."
        assert job in ledger.owed or ledger.is_in_doubt(job), f"{ledger.name} received {job} again."
        if ledger.is_queue:
            assert time.time() > job.sent_at + job.delay_seconds - 0.01, (
                f"{ledger.name} received {job} early."
            )

    def check_order(self, ledger: Ledger, job: Job, *, site: str, received: Collection[Job]) -> None:
        """Check that every earlier job with the same key and origin is finished or was `received`."""
        if ledger.is_queue or job.key is None or job.state is State.UNKNOWN:
            return
        for earlier in self.jobs[: job.number]:
            if (earlier.key, earlier.origin) != (job.key, job.origin) or earlier in received:
                continue
            is_pending = earlier in ledger.owed or earlier.state is State.UNCOMMITTED
            is_excused = earlier in ledger.droppable or (earlier, site) in self.may_be_absent
            assert is_excused or not is_pending, f"{ledger.name} received {job} before {earlier}."

    def find_unblocked(self, ledger: Ledger, *, site: str) -> set[Job]:
        """Return the owed jobs that an installation must deliver once no transaction is open."""
        jobs = {
            job for job in ledger.due - ledger.droppable if job.origin == site and not ledger.is_stuck(job)
        }
        return jobs - ledger.repeatable if self.is_replicated else jobs

    def check_dead_letter(self, ledger: Ledger, job: Job) -> None:
        assert job.is_bad or job in ledger.abandoned, f"{ledger.name} made the healthy {job} a dead letter."

    def _quotas(self) -> list[dict[str, Any]]:
        recent = [each for each, at in self._removed_quotas if time.monotonic() < at + QUOTA_CACHE_SECONDS]
        return [self._quota, *recent]

    def _mark_droppable(self) -> None:
        for quota in self._quotas():
            evicts = quota.get("action") == "drop_oldest" and self._needed_bytes() > QUOTA_BYTES // 2
            for ledger in self.ledgers:
                if evicts:
                    ledger.droppable |= ledger.owed
                elif "message_ttl_seconds" in quota:
                    ledger.droppable |= ledger.due

    def _needed_bytes(self) -> int:
        """Return an upper bound of the payload that the server must keep.

        A queue needs only the batches of its unfinished jobs. An ordered subscription, an open transaction
        and a replication link need everything after their oldest job.
        """
        pending = [job for job in self.jobs if job.state in (State.UNCOMMITTED, State.UNKNOWN)]
        pending += [job for ledger in self.ledgers if not ledger.is_queue for job in ledger.owed]
        oldest = 0 if self.is_replicated else min((job.batch for job in pending), default=len(self.jobs))
        batches = {job.batch for ledger in self.ledgers for job in ledger.owed}
        return sum(job.size_bytes for job in self.jobs if job.batch >= oldest or job.batch in batches)
