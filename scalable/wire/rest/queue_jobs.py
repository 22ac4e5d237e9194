"""The jobs of a queue, and what an operator's actions have done to them."""

from typing import Literal, TypedDict

from scalable.domain.subscriptions.queue_jobs import JobState as QueueJobState
from scalable.wire.rest.subscriptions import PeekedMessage

__all__ = [
    "KeptMessage",
    "QueueJob",
    "QueueJobCount",
    "QueueJobCounts",
    "QueueJobPage",
    "QueueJobProgress",
    "QueueJobState",
]


class QueueJobCount(TypedDict):
    """Unless it is `exact`, there may be more `jobs`."""

    jobs: int
    exact: bool


class QueueJobCounts(TypedDict):
    """A queue's backlog by state. `running` includes the jobs that a consumer has prefetched."""

    ready: QueueJobCount
    running: QueueJobCount
    retrying: QueueJobCount
    scheduled: QueueJobCount


class QueueJob(TypedDict):
    """An unacknowledged message of a queue. `attempts` counts its deliveries.

    A running job has no `dueAtMs`, but a `consumer`, which has held it since `heldSinceMs` if that is known.
    It is `reserved` if an open transaction has acknowledged it. `mayRun` marks a waiting job whose last
    handler may not have ended yet. `lastError` and `message` are null unless the request asks for `content`.
    `segmentId` and `offset` are null for a caller without the read permission.
    """

    segmentId: int | None
    offset: int | None
    state: QueueJobState
    dueAtMs: int | None
    attempts: int
    consumer: str | None
    clientId: str | None
    heldSinceMs: int | None
    reserved: bool
    mayRun: bool
    lastError: str | None
    message: PeekedMessage | None


class QueueJobPage(TypedDict):
    """The longest held jobs if they are running, or else the next to run.

    `complete` is false if the list ends early, because further jobs are too far from what consumers have
    reached, or because the list is too long. An action with a search still finds them.
    """

    counts: QueueJobCounts
    jobs: list[QueueJob]
    nextOffset: int | None
    complete: bool


class QueueJobProgress(TypedDict):
    """One page of an action. In a preview, `changed` counts the jobs that would change.

    `running` counts the jobs that were left alone because a handler may have them, `skipped` those that had
    left the backlog or needed no change, and `undecoded` those that a search could not read. `scanned` and
    `remaining` count offsets. Repeat the request with `cursor` until that is null. To act on what a preview
    has counted and on no other job, begin with the `startCursor` of its last page.
    """

    changed: int
    running: int
    skipped: int
    undecoded: int
    scanned: int
    remaining: int
    cursor: str | None
    startCursor: str | None
    deadLetterTopic: str | None
    warnings: list[str]


class KeptMessage(TypedDict):
    """Nothing changes if the message is `running` on a consumer, or is already `finished`."""

    outcome: Literal["kept", "running", "finished"]
    deadLetterTopic: str
    warnings: list[str]
