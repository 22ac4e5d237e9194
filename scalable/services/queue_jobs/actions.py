"""Run a queue's jobs now, cancel them, or keep them as dead letters. Each request takes one page of a search.

The search takes no lock, so a consumer can claim a job meanwhile. An action therefore locks the cursors, and
judges its jobs again. A repeated request finds nothing left to do. See docs/design/queues.md#operators.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import groupby
from sys import maxsize
from typing import Literal, NamedTuple

from django.db import transaction

from scalable import events
from scalable.domain.access import Subject
from scalable.domain.errors import BatchInvalid, InvalidParameter
from scalable.domain.names import TopicName
from scalable.domain.ranges import Ranges, has_offset, merge_ranges
from scalable.domain.subscription_actions import list_obstacles
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.pending import Location
from scalable.domain.subscriptions.queue_jobs import QueueJobs
from scalable.metadata import quotas, subscriptions
from scalable.metadata.stats_schedule import schedule_measurement_on_commit
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services import audit
from scalable.services.decoding import Scan
from scalable.services.messages.publish import NewMessage, Published
from scalable.services.queue_jobs.dead_letters import REPLICATED_WARNING, DeadLetterTopic
from scalable.services.queue_jobs.listing import read_payloads
from scalable.services.queue_jobs.search import JobSearch, Selection, count_jobs, group_by_batch
from scalable.services.replication.progress import DeliveryFilter
from scalable.services.subscriptions.access import access_subscription
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey, StoredBatch
from scalable.wire.records.batch import decode_batch
from scalable.wire.records.header import decode_header

MAX_JOBS = 2_000
MAX_COPIES = 1_000
MAX_COPIED_BYTES = 4 * 1024 * 1024
"""Limits per request, which keep the cursors' locks short."""
APPROACH_BATCHES = 10_000
APPROACH_SECONDS = 2.0
HOLD_BACK_SECONDS = 30.0
MAX_ATTEMPTS = 5

Verb = Literal["run", "cancel", "dead_letter"]


class JobProgress(NamedTuple):
    """One page. `running` jobs were left to their handlers, and `skipped` ones needed no change."""

    changed: int
    running: int
    skipped: int
    undecoded: int
    scanned: int
    remaining: int
    start_cursor: str | None
    cursor: str | None
    dead_letter_topic: TopicName | None = None
    published: Published | None = None


class _JobsChanged(Exception):
    """A consumer has claimed or finished a job since its copy was made."""


class JobAction:
    """One request. With `include_running`, a cancellation or a dead letter also takes claimed jobs.

    The constructor raises an error of `access_subscription` or of `JobSearch`, or SubscriptionTypeMismatch.
    """

    def __init__(
        self,
        verb: Verb,
        *,
        name: TopicName,
        subscription: str,
        selection: Selection,
        cursor: str | None = None,
        include_running: bool = False,
        subject: Subject,
    ) -> None:
        self._verb = verb
        self._name = name
        self._selection = selection
        self._include_running = include_running
        self._subject = subject

        self._record = record = access_subscription(name, subscription, subject)
        subscriptions.check_type(record, SubscriptionType.QUEUE)
        if obstacle := list_obstacles(name.tenant, subscription, record.type, None).get("changeJobs"):
            raise InvalidParameter(parameter="subscription", value=subscription, problem=obstacle)

        self._search = JobSearch(name, record, selection, cursor)
        self._claimed_meanwhile = 0
        self._is_cut_short = False

    def perform(self, *, preview: bool, dead_letter_topic: TopicName | None = None) -> JobProgress:
        """Raises an error of reading a batch, or of `DeadLetterTopic`."""
        target = None
        if self._verb == "dead_letter":
            target = DeadLetterTopic(self._name, self._record.name, dead_letter_topic, self._subject)

        max_jobs = MAX_COPIES if target else MAX_JOBS
        self._search.run(max_jobs=maxsize if preview else max_jobs, subject=self._subject)
        jobs = self._filter(self._search.found)

        published = None
        if preview or not jobs:
            changed = count_jobs(jobs)
        elif not self._approach(jobs):
            self._search.stop_at((0, 0))  # The next request goes on approaching.
            changed = 0
        elif target:
            changed, published = self._keep(jobs, target)
        else:
            changed = self._change(jobs)

        progress = self._describe(changed, preview=preview)
        return progress._replace(dead_letter_topic=target.name if target else None, published=published)

    def list_warnings(self) -> list[str]:
        warnings = []
        if self._verb == "cancel":
            warnings.append(
                "A cancellation cannot be undone. To keep jobs for a redrive, make them dead letters."
            )
        if self._include_running:
            warnings.append("A consumer that has such a job is not stopped, and may still finish it.")
        if self._is_cut_short:
            warnings.append(
                "The jobs in this state are too scattered to count at once. Repeat this for the rest."
            )
        if self._search.is_behind_transaction():
            warnings.append("Jobs behind an open transaction are left out. Repeat this when it has ended.")
        if self._record.replicated:
            run_warning = "The subscription is replicated, but its peers keep the former due times."
            warnings.append(run_warning if self._verb == "run" else REPLICATED_WARNING)
        return warnings

    def _is_running(self, jobs: QueueJobs) -> bool:
        """Return whether the jobs must be left to a handler."""
        if self._verb == "run":
            # Unlike the other actions, this one would give them to a second consumer.
            return jobs.state == "running" or (jobs.may_run and jobs.state != "ready")
        return jobs.is_reserved or (jobs.state == "running" and not self._include_running)

    def _filter(self, ranges: Sequence[QueueJobs]) -> list[QueueJobs]:
        """Return the jobs that the action changes."""
        is_run = self._verb == "run"
        return [
            jobs for jobs in ranges if not self._is_running(jobs) and not (is_run and jobs.state == "ready")
        ]

    def _describe(self, changed: int, *, preview: bool) -> JobProgress:
        search = self._search
        running = count_jobs(list(filter(self._is_running, search.found))) + self._claimed_meanwhile
        undecoded = len(search.undecoded)

        # A job that was named by its id is reported even if it has left the backlog.
        selected = search.scanned if self._selection.ids else count_jobs(search.found)
        skipped = max(0, selected - changed - running - (undecoded if self._selection.ids else 0))

        start_cursor = None
        if preview:
            start_cursor, cursor = search.encode_preview_cursors()
        else:
            cursor = search.encode_cursor() if search.remaining else None
        self._is_cut_short = search.remaining > 0 and cursor is None

        return JobProgress(
            changed,
            running,
            skipped,
            undecoded,
            search.scanned,
            search.remaining,
            start_cursor,
            cursor,
        )

    # Steps under the locks

    def _lock(self) -> SubscriptionRecord:
        locked = access_subscription(
            self._name,
            self._record.name,
            self._subject,
            lock=True,
            subscription_id=self._record.subscription_id,
        )
        subscriptions.check_type(locked, SubscriptionType.QUEUE)
        self._search.require_no_reset()
        return locked

    def _lock_cursors(self, jobs: Sequence[QueueJobs]) -> dict[SegmentKey, Ranges]:
        """Lock the cursors of these jobs, and return their offsets."""
        offsets = self._to_offsets(jobs)
        get_storage().lock_cursors(
            incarnation=self._record.incarnation,
            segment_ids=[store.segment_id for store in offsets],
            subscription=self._record.name,
        )
        return offsets

    def _to_offsets(self, ranges: Sequence[QueueJobs]) -> dict[SegmentKey, Ranges]:
        return {
            SegmentKey(self._record.incarnation, segment_id): merge_ranges(
                (jobs.first, jobs.end) for jobs in group
            )
            for segment_id, group in groupby(ranges, lambda jobs: jobs.segment_id)
        }

    def _read_locked(self, jobs: Sequence[QueueJobs]) -> list[QueueJobs]:
        """Lock the cursors, and return these jobs as they are now."""
        current: list[QueueJobs] = []
        for store, offsets in self._lock_cursors(jobs).items():
            current += (
                get_storage().find_queue_jobs(store, subscription=self._record.name, offsets=offsets).ranges
            )
        return current

    def _judge_again(self, jobs: Sequence[QueueJobs]) -> list[QueueJobs]:
        current = self._read_locked(jobs)
        self._claimed_meanwhile += count_jobs(list(filter(self._is_running, current)))
        return self._filter(current)

    def _approach(self, jobs: Sequence[QueueJobs]) -> bool:
        """Bring the frontiers near the jobs, in short transactions. Return False if the time runs out."""
        deadline = time.monotonic() + APPROACH_SECONDS
        for store, offsets in self._to_offsets(jobs).items():
            last_offset, _ = offsets[-1]
            while not self._step_towards(store, last_offset):
                if time.monotonic() > deadline:
                    return False
        return True

    @transaction.atomic
    def _step_towards(self, store: SegmentKey, offset: int) -> bool:
        storage, name = get_storage(), self._lock().name
        storage.lock_cursors(incarnation=store.incarnation, segment_ids=[store.segment_id], subscription=name)
        return storage.approach_job(store, subscription=name, offset=offset, max_batches=APPROACH_BATCHES)

    @transaction.atomic
    def _change(self, jobs: Sequence[QueueJobs]) -> int:
        self._lock()
        jobs = self._judge_again(jobs)
        if jobs:
            self._write(jobs)
        return count_jobs(jobs)

    def _write(self, jobs: Sequence[QueueJobs], **details: str) -> None:
        storage, record = get_storage(), self._record
        for store, offsets in self._to_offsets(jobs).items():
            if self._verb == "run":
                storage.reschedule_jobs(store, subscription=record.name, offsets=offsets)
            else:
                storage.acknowledge_ranges(
                    store, subscription=record.name, generation=None, ranges=offsets, max_ahead=None
                )
            events.publish(events.QueueChanged(record.subscription_id, store.segment_id))

        if self._verb == "cancel":
            quotas.add_skipped(record.subscription_id, count_jobs(jobs))
        subscriptions.mark_active(record.subscription_id)
        schedule_measurement_on_commit(record.incarnation)

        # The search is left out, because it can quote a key or a value.
        first, last = jobs[0], jobs[-1]
        ids = {"first": f"{first.segment_id}:{first.first}", "last": f"{last.segment_id}:{last.end - 1}"}
        audit.record(
            f"subscription.{self._verb}_jobs",
            f"{self._name}/subscriptions/{record.name}",
            after={"jobs": count_jobs(jobs), **ids, **details},
        )

    # Dead letters

    def _keep(self, jobs: Sequence[QueueJobs], target: DeadLetterTopic) -> tuple[int, Published | None]:
        """Store the copies and acknowledge their jobs in one commit."""
        target.create()
        copies = self._copy(jobs, target)

        for _ in range(MAX_ATTEMPTS):
            jobs = list(_select(jobs, copies))
            if not jobs:
                return 0, None

            with suppress(_JobsChanged):
                messages = [copies[job.segment_id, job.first] for job in jobs]
                return len(jobs), target.store(messages, partial(self._finish, jobs, target))
            jobs = self._hold_back(jobs)

        self._claimed_meanwhile += count_jobs(jobs)
        return 0, None

    @contextmanager
    def _finish(self, jobs: Sequence[QueueJobs], target: DeadLetterTopic) -> Iterator[None]:
        """Surround the append, which in the lock order comes between the subscription and its cursors."""
        self._lock()
        yield
        if count_jobs(self._filter(self._read_locked(jobs))) < len(jobs):
            raise _JobsChanged
        self._write(jobs, deadLetterTopic=str(target.name))

    @transaction.atomic
    def _hold_back(self, jobs: Sequence[QueueJobs]) -> list[QueueJobs]:
        """Delay the jobs that are left, or busy consumers would spoil each further attempt too."""
        self._lock()
        jobs = self._judge_again(jobs)
        for store, offsets in self._to_offsets(jobs).items():
            get_storage().reschedule_jobs(
                store, subscription=self._record.name, offsets=offsets, delay_seconds=HOLD_BACK_SECONDS
            )
        return jobs

    def _copy(self, jobs: Sequence[QueueJobs], target: DeadLetterTopic) -> dict[Location, NewMessage]:
        """Copy as many jobs as one request may publish, and end the page after them."""
        copies: dict[Location, NewMessage] = {}
        size_bytes = 0
        for location, copy in self._iterate_copies(jobs, target):
            if len(copies) >= MAX_COPIES or size_bytes >= MAX_COPIED_BYTES:
                self._search.stop_at(location)
                break
            copies[location] = copy
            size_bytes += copy.size_bytes + len(copy.record.key or "")
        return copies

    def _iterate_copies(
        self, ranges: Sequence[QueueJobs], target: DeadLetterTopic
    ) -> Iterator[tuple[Location, NewMessage]]:
        scan = Scan()
        for segment_id, segment_jobs in groupby(ranges, lambda jobs: jobs.segment_id):
            unread = group_by_batch(list(segment_jobs))
            store = SegmentKey(self._record.incarnation, segment_id)
            for base_offset, payload in read_payloads(store, list(unread), scan):
                batch_jobs = unread.pop(base_offset)
                if payload:
                    yield from self._copy_batch(batch_jobs, payload, target)

            if unread:  # The scan is spent.
                self._search.stop_at((segment_id, unread[min(unread)][0].first))
                return

    def _copy_batch(
        self, batch_jobs: Sequence[QueueJobs], payload: bytes, target: DeadLetterTopic
    ) -> Iterator[tuple[Location, NewMessage]]:
        segment_id, base_offset = batch_jobs[0].segment_id, batch_jobs[0].base_offset
        try:
            attributes, records = decode_header(payload).attributes, decode_batch(payload)
        except BatchInvalid as error:
            raise error.stored_at(segment_id, base_offset) from error

        # A job stays in the cursor for a while after a peer has finished it, or has made it a dead letter.
        covered: Ranges = ()
        if self._record.replicated:
            batch = StoredBatch(base_offset, len(records), payload)
            covered = DeliveryFilter(self._record, [(segment_id, batch)]).find_covered(segment_id, batch)

        for jobs in batch_jobs:
            for offset in jobs.offsets:
                if not has_offset(covered, offset):
                    location, record = (segment_id, offset), records[offset - base_offset]
                    yield location, target.copy(location, record, attributes, jobs.attempts, jobs.error)


def _select(ranges: Sequence[QueueJobs], copies: Mapping[Location, NewMessage]) -> Iterator[QueueJobs]:
    """Yield the single jobs that have a copy."""
    for jobs in ranges:
        for offset in jobs.offsets:
            if (jobs.segment_id, offset) in copies:
                yield jobs._replace(first=offset, end=offset + 1)
