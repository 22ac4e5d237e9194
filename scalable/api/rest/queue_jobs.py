"""List, run, cancel and dead-letter the jobs of a queue, and dead-letter the message of a blocked key."""

from dataclasses import astuple
from typing import Annotated

from msgspec import Meta

from scalable.api.core.json_limits import BULK
from scalable.api.core.parsing import Body, Query
from scalable.api.rest.common import (
    SUBSCRIPTION,
    Identifier,
    PreviewQuery,
    TimeMs,
    count_stored,
    spend_on_records,
)
from scalable.api.rest.messages import parse_conditions
from scalable.api.rest.router import Router
from scalable.api.rest.subscriptions import SEEK_ERRORS, serialize_peeked
from scalable.domain import errors
from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.capabilities import Capability
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.claimants import to_client_id, to_name
from scalable.domain.subscriptions.queue_jobs import JobCount, JobState, QueueJobs
from scalable.domain.unix_times import refuse_seconds
from scalable.metadata.clock import MAX_TIME_MS
from scalable.node.limits import Throttle
from scalable.services import audited_reads
from scalable.services.access import authorization
from scalable.services.messages.browse import Filters
from scalable.services.messages.search import Search
from scalable.services.queue_jobs import listing as queue_jobs
from scalable.services.queue_jobs.actions import JobAction, Verb
from scalable.services.queue_jobs.dead_letters import keep_blocked_message
from scalable.services.queue_jobs.search import Selection
from scalable.services.subscriptions.peek import VALUE_BYTES, PeekedMessage
from scalable.wire import rest

api = Router("Subscriptions", needs=Capability.QUEUE_JOBS)

MAX_LISTED = 100
MAX_LIST_OFFSET = 10_000
MAX_NAMED = 1_000
READ_ERRORS = (errors.TopicDeleted, errors.PulsarUnavailable, errors.StoredBatchLost)
ACTION_ERRORS = (*SEEK_ERRORS, *READ_ERRORS, errors.DatabaseRolledBack, errors.SegmentStoreMissing)
DEAD_LETTER_ERRORS = (
    *ACTION_ERRORS,
    errors.DeadLetterTopicUnknown,
    errors.DeadLetterFailed,
    errors.BatchInvalid,
    errors.MessageTooLarge,
    errors.SegmentTerminated,
    errors.QuotaExceeded,
    errors.DiskFull,
    errors.TopicLeased,
    errors.TopicMigrating,
    errors.TopicNameReserved,
    errors.NamespaceDeleting,
    errors.WritesPaused,
    errors.LimitExceeded,
    errors.AccessQuotaExceeded,
    errors.SchemaLimitExceeded,
)


class QueueJobsQuery(Query):
    """`content` adds each job's message and last error, and needs the read permission."""

    state: JobState = "ready"
    content: bool = False
    limit: Annotated[int, Meta(ge=1, le=MAX_LISTED)] = 20
    offset: Annotated[int, Meta(ge=0, le=MAX_LIST_OFFSET)] = 0


@api.get(
    f"{SUBSCRIPTION}/jobs",
    Permission.LOOKUP,
    errors=[errors.TopicNotFound, errors.SubscriptionNotFound, errors.SubscriptionTypeMismatch],
)
def list_queue_jobs(
    topic: TopicName, subscription: str, query: QueueJobsQuery, subject: Subject
) -> rest.QueueJobPage:
    """Count a queue's ready, running, retrying and scheduled jobs, and list those of one state."""
    scope = Scope(*astuple(topic))
    throttle = Throttle.for_delivery(topic)
    if query.content:
        authorization.require(subject=subject, permission=Permission.READ, scope=scope)
        throttle.admit()

    page = queue_jobs.list_jobs(
        name=topic,
        subscription=subscription,
        state=query.state,
        limit=query.limit,
        offset=query.offset,
        with_messages=query.content,
    )
    if query.content and page.jobs:
        records = [message.record for message in page.messages.values()]
        spend_on_records(throttle, records, max_value_bytes=VALUE_BYTES)
        audited_reads.record_read(name=topic, operation="listQueueJobs")

    jobs = [
        _serialize_job(job, page.messages.get((job.segment_id, job.first)), with_error=query.content)
        for job in page.jobs
    ]
    # A due time can identify a masked message, whose segment would then test a guess of its hidden key.
    if not authorization.has_permission(subject=subject, permission=Permission.READ, scope=scope):
        for job in jobs:
            job["segmentId"] = job["offset"] = None

    end = query.offset + query.limit
    is_cut_off = page.has_more and end > MAX_LIST_OFFSET
    return {
        "counts": {
            "ready": _serialize_count(page.counts["ready"]),
            "running": _serialize_count(page.counts["running"]),
            "retrying": _serialize_count(page.counts["retrying"]),
            "scheduled": _serialize_count(page.counts["scheduled"]),
        },
        "jobs": jobs,
        "nextOffset": end if page.has_more and not is_cut_off else None,
        "complete": page.is_complete and not is_cut_off,
    }


def _serialize_count(count: JobCount) -> rest.QueueJobCount:
    return {"jobs": count.jobs, "exact": count.is_exact}


def _serialize_job(job: QueueJobs, message: PeekedMessage | None, *, with_error: bool) -> rest.QueueJob:
    return {
        "segmentId": job.segment_id,
        "offset": job.first,
        "state": job.state,
        "dueAtMs": None if job.state == "running" else min(job.due_at_ms, MAX_TIME_MS),
        "attempts": job.attempts,
        "consumer": to_name(job.claimant) if job.claimant else None,
        "clientId": to_client_id(job.claimant or "") or None,
        "heldSinceMs": job.claimed_at_ms,
        "reserved": job.is_reserved,
        "mayRun": job.may_run and job.state in {"retrying", "scheduled"},
        "lastError": job.error if with_error else None,
        "message": serialize_peeked(message) if message else None,
    }


class NamedJob(Body):
    segment_id: Identifier
    offset: Annotated[int, Meta(ge=0, le=2**62)]


class JobSelectionBody(Body):
    """Name the `jobs`, or search for them as in `browseMessages`. A job must meet all conditions.

    `all` selects the whole backlog. To continue, repeat the selection and add `cursor`.
    """

    jobs: Annotated[list[NamedJob], Meta(min_length=1, max_length=MAX_NAMED)] | None = None
    state: JobState | None = None
    key: str | None = None
    since_ms: TimeMs | None = None
    until_ms: TimeMs | None = None
    text: Annotated[str, Meta(min_length=1, max_length=1_024)] | None = None
    field: list[str] = []
    property: list[str] = []
    all: bool = False
    cursor: str | None = None

    def to_selection(self) -> Selection:
        # A start in seconds would select the whole backlog.
        refuse_seconds("sinceMs", self.since_ms or 0)
        refuse_seconds("untilMs", self.until_ms or 0)

        conditions = parse_conditions("field", self.field), parse_conditions("property", self.property)
        filters = Filters(key=self.key, since_ms=self.since_ms, until_ms=self.until_ms)
        ids = sorted({(job.segment_id, job.offset) for job in self.jobs or ()})
        selection = Selection(ids, self.state, filters, Search(self.text or "", *conditions))

        has_times = self.since_ms is not None or self.until_ms is not None
        if ids and has_times:
            raise errors.MalformedBody(problem="jobs excludes sinceMs and untilMs")
        if not (ids or self.state or has_times or selection.reads_content or self.all):
            raise errors.MalformedBody(problem="name the jobs, give a condition, or set all")
        return selection


class JobRemovalBody(JobSelectionBody):
    """Running jobs are left alone, unless `includeRunning` is set. The rest is as in `runQueueJobs`."""

    include_running: bool = False


class DeadLetterJobsBody(JobRemovalBody):
    """`deadLetterTopic` defaults to `<topic>-<subscription>-DLQ` if that exists. Naming that one creates it.

    The rest is as in `cancelQueueJobs`.
    """

    dead_letter_topic: str | None = None


@api.post(
    f"{SUBSCRIPTION}/jobs/run",
    Permission.CONSUME,
    errors=ACTION_ERRORS,
    audit="subscription.run_jobs",
    body_limit=BULK,
)
def run_queue_jobs(
    topic: TopicName, subscription: str, query: PreviewQuery, body: JobSelectionBody, subject: Subject
) -> rest.QueueJobProgress:
    """Make scheduled or retrying jobs the next that consumers get."""
    return _act("run", topic, subscription, query, body, subject)


@api.post(
    f"{SUBSCRIPTION}/jobs/cancel",
    Permission.CONSUME,
    errors=ACTION_ERRORS,
    audit="subscription.cancel_jobs",
    body_limit=BULK,
)
def cancel_queue_jobs(
    topic: TopicName, subscription: str, query: PreviewQuery, body: JobRemovalBody, subject: Subject
) -> rest.QueueJobProgress:
    """Take jobs out of one queue's backlog, which cannot be undone."""
    return _act("cancel", topic, subscription, query, body, subject)


@api.post(
    f"{SUBSCRIPTION}/jobs/deadLetter",
    Permission.CONSUME,
    errors=DEAD_LETTER_ERRORS,
    audit="subscription.dead_letter_jobs",
    body_limit=BULK,
)
def dead_letter_queue_jobs(
    topic: TopicName, subscription: str, query: PreviewQuery, body: DeadLetterJobsBody, subject: Subject
) -> rest.QueueJobProgress:
    """Move jobs to the dead-letter topic (also needs produce on that topic)."""
    return _act("dead_letter", topic, subscription, query, body, subject, _resolve(body.dead_letter_topic))


def _resolve(topic: str | None) -> TopicName | None:
    return None if topic is None else TopicName.resolve(topic)


def _act(
    verb: Verb,
    topic: TopicName,
    subscription: str,
    query: PreviewQuery,
    body: JobSelectionBody,
    subject: Subject,
    dead_letter_topic: TopicName | None = None,
) -> rest.QueueJobProgress:
    include_running = isinstance(body, JobRemovalBody) and body.include_running
    selection = body.to_selection()
    action = JobAction(
        verb,
        name=topic,
        subscription=subscription,
        selection=selection,
        cursor=body.cursor,
        include_running=include_running,
        subject=subject,
    )
    if selection.reads_content:  # Even a count tells what the messages contain.
        audited_reads.record_read(name=topic, operation="searchQueueJobs")

    progress = action.perform(preview=query.preview, dead_letter_topic=dead_letter_topic)
    if progress.published and progress.dead_letter_topic:
        count_stored(
            progress.dead_letter_topic, progress.published.incarnation, progress.published.batches, subject
        )

    return {
        "changed": progress.changed,
        "running": progress.running,
        "skipped": progress.skipped,
        "undecoded": progress.undecoded,
        "scanned": progress.scanned,
        "remaining": progress.remaining,
        "cursor": progress.cursor,
        "startCursor": progress.start_cursor,
        "deadLetterTopic": str(progress.dead_letter_topic) if progress.dead_letter_topic else None,
        "warnings": action.list_warnings(),
    }


class DeadLetterKeyQuery(PreviewQuery, kw_only=True):
    """The `message` of a blocked key. `deadLetterTopic` is as in `deadLetterQueueJobs`."""

    segment_id: Identifier
    offset: Annotated[int, Meta(ge=0, le=2**62)]
    dead_letter_topic: str | None = None


@api.post(
    f"{SUBSCRIPTION}/blockedKeys/deadLetter",
    Permission.CONSUME,
    errors=DEAD_LETTER_ERRORS,
    audit="subscription.dead_letter_key",
    needs=Capability.BLOCKED_KEYS,
)
def dead_letter_blocked_key(
    topic: TopicName, subscription: str, query: DeadLetterKeyQuery, subject: Subject
) -> rest.KeptMessage:
    """Move a blocked key's oldest message to the dead-letter topic (also needs produce on that topic)."""
    kept = keep_blocked_message(
        name=topic,
        subscription=subscription,
        location=(query.segment_id, query.offset),
        dead_letter_topic=_resolve(query.dead_letter_topic),
        preview=query.preview,
        subject=subject,
    )
    if kept.published:
        count_stored(kept.dead_letter_topic, kept.published.incarnation, kept.published.batches, subject)
    return {
        "outcome": kept.outcome,
        "deadLetterTopic": str(kept.dead_letter_topic),
        "warnings": list(kept.warnings),
    }
