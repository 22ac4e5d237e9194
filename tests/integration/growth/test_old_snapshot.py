"""Beside a dump, workers, queues and transactions do not pay for the work that they have finished.

Nothing can remove the rows that an open transaction has deleted. A test's own transaction therefore has the
effect of an old snapshot, without a second connection.
"""

from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any
from uuid import UUID

import pytest
from django.db import connection

from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.pending import (
    Attempt,
    Holding,
    RangeProgress,
    Record,
    SyncRequest,
    SyncResponse,
)
from scalable.metadata import pending as pending_keys
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services import transactions
from scalable.services.subscriptions import pending
from scalable.services.subscriptions.lifecycle import create_subscription
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.frames import Hold, ReservedMessages
from tests.support.growth import Count, assert_not_grown, count_work, find_lowest
from tests.support.services.consumer_group import Group
from tests.support.services.transactions import OWNER, authorized, give_subscriptions, write
from tests.support.topology import make_topic
from tools.waiting_jobs import add_jobs

pytestmark = [pytest.mark.django_db, pytest.mark.slow]

FINISHED = 2_000
HOUR_MS = 3_600_000
TABLES = (
    "scalable_pendingkey, scalable_pendingfloor, segment_pending, segment_position, "
    "transaction_header, transaction_hold, transaction_participant, transaction_tally"
)

# This leaves the rows of transactions that have each written and reserved one of the last messages.
FINISH_TRANSACTIONS = """
WITH headers AS (
    SELECT transaction_id, n FROM generate_series(1, %(count)s::integer) AS n,
           transaction_begin(gen_random_uuid(), %(owner)s, 900 + n, NULL, NULL, NULL, 1e9::bigint, NULL)
), used AS (
    SELECT transaction_id, log_id, cursor_id, c.incarnation, segment_end_offset(l) - n AS at
    FROM headers, segment_log l JOIN segment_cursor c USING (log_id) WHERE l.incarnation = %(incarnation)s
), participants AS (
    INSERT INTO transaction_participant SELECT transaction_id, log_id, at FROM used ORDER BY at
)
INSERT INTO transaction_hold
SELECT transaction_id, cursor_id, incarnation, 0, multirange(int8range(at, at + 1)) FROM used ORDER BY at;
UPDATE transaction_header SET state = 'COMMITTED', ended_at = started_at WHERE ended_at IS NULL;
UPDATE segment_log l SET pin_floor = segment_end_offset(l) WHERE incarnation = %(incarnation)s;
DELETE FROM transaction_hold;
DELETE FROM transaction_participant;
"""


def execute(statement: str, values: dict[str, Any] | None = None) -> None:
    with connection.cursor() as cursor:
        cursor.execute(statement, values)


def measure(action: Callable[[], object]) -> dict[Count, int]:
    return find_lowest([count_work(action) for _ in range(2)], ["buffers", "examined_rows"])


def assert_flat_after(finish_work: Callable[[int], None], *actions: Callable[[], object]) -> None:
    """Compare with the same tables before the work, which also reveals a scan of a whole table."""
    before = [measure(action) for action in actions]
    finish_work(FINISHED)

    # First with the plans for empty tables. Then ANALYZE finds so few live rows that all indexes look alike.
    for statement in "SELECT", f"ANALYZE {TABLES}":
        execute(statement)
        for action, baseline in zip(actions, before, strict=True):
            assert_not_grown(baseline, measure(action), factor=1.5)


class Application:
    subscription: SubscriptionRecord

    def __init__(self) -> None:
        self.topic = make_topic(segments=1)
        self.key = SegmentKey(self.topic.incarnation, 0)
        self.subject = authorized(OWNER)
        self.end_offset = 0

    def add_messages(self, messages: int) -> range:
        add_jobs(self.topic.incarnation, messages, "new")
        self.end_offset += messages
        return range(self.end_offset - messages, self.end_offset)

    def begin(self) -> UUID:
        return transactions.begin(subject=self.subject).transaction_id

    def reserve(self, transaction_id: UUID, messages: ReservedMessages) -> None:
        request = Hold(transaction_id=str(transaction_id), cursors=[messages])
        errors = transactions.add_reservations(
            subject=self.subject, subscription=self.subscription, requests=[request], restarts=False
        )
        assert errors == [None]

    def commit(self, transaction_id: UUID) -> None:
        assert transactions.commit(subject=self.subject, transaction_id=transaction_id).state == "COMMITTED"

    def finish_transactions(self, number: int) -> None:
        values = {"count": number, "owner": self.subject.role, "incarnation": self.topic.incarnation}
        execute(FINISH_TRANSACTIONS, values)


class OrderedWorker(Application):
    """Every message has a key of its own. The first has failed, and waits for an hour."""

    key_ids = count()

    def __init__(self) -> None:
        super().__init__()
        self.group = Group(self.topic, exclusive=False)
        self.group.join("a")
        self.subscription = self.group.subscription
        give_subscriptions(self.topic)
        self.generation, self.epoch = self.group.generation(0), self.group.view("a").member_epoch
        self.request_ids = count(1)

        self.fail(self.receive(1), delay_ms=HOUR_MS)

    def finish(self, messages: int) -> None:
        self.retry(messages)
        self.finish_transactions(messages)

    def sync(self, **fields: Any) -> SyncResponse:
        request = SyncRequest(
            request_id=next(self.request_ids),
            member_epoch=self.epoch,
            ranges=[RangeProgress(0, (0, 65_535), self.generation, self.end_offset)],
            **fields,
        )
        subscription_id = self.subscription.subscription_id
        return pending.sync(subscription_id=subscription_id, consumer="a", request=request).response

    def receive(self, messages: int) -> list[Record]:
        return [Record((0, at), self.generation, next(self.key_ids)) for at in self.add_messages(messages)]

    def fail(self, records: list[Record], *, delay_ms: int = 0) -> None:
        holdings = [
            Holding(record.key_id, None, False, Attempt(record.location, "waiting", 1, "down"), delay_ms)
            for record in records
        ]
        self.sync(records=records, holdings=holdings)

    def acknowledge(self, records: list[Record]) -> None:
        self.sync(
            acknowledged=[(record.key_id, record.location) for record in records],
            holdings=[Holding(record.key_id, None) for record in records],
        )

    def retry(self, messages: int = 1) -> None:
        records = self.receive(messages)
        self.fail(records)
        assert len(self.sync(max_messages=4_096, max_retries=messages).claims) == messages
        self.sync(holdings=[Holding(record.key_id, record.location) for record in records])
        execute("SELECT pg_sleep(0.002)")  # The floor passes only the milliseconds that are over.
        self.acknowledge(records)

    def handle_in_transaction(self) -> None:
        transaction_id, (record,) = self.begin(), self.receive(1)
        self.sync(records=[record], holdings=[Holding(record.key_id, record.location)], max_messages=16)

        offset = record.location[1]
        reserved = ReservedMessages(segment_id=0, fence=0, ranges=[(offset, offset + 1)], is_pending=True)
        self.reserve(transaction_id, reserved)
        self.commit(transaction_id)
        self.acknowledge([record])

    def poll(self) -> None:
        keys = self.sync(max_messages=16, max_retries=16, wants_keys=True).keys
        assert keys is not None
        assert len(keys.waiting) == 1

    def observe(self) -> None:
        """Read what the leader and the stats read periodically."""
        subscription_id = self.subscription.subscription_id
        assert self.group.view("a").segments
        assert pending_keys.list_due([subscription_id]) == {subscription_id: []}
        assert pending_keys.count_blocked(subscription_id) == (1, 1)
        assert pending_keys.list_retrying_subscriptions(self.topic.incarnation) == [subscription_id]
        assert get_storage().backlogs(incarnation=self.topic.incarnation)[0].backlog == 1


@pytest.mark.nightly
def test_ordered_worker_ignores_finished_keys() -> None:
    worker = OrderedWorker()
    assert_flat_after(worker.finish, worker.retry, worker.handle_in_transaction, worker.poll, worker.observe)


class QueueWorker(Application):
    """The first job is delayed, so the cursor's position stays at 0."""

    def __init__(self) -> None:
        super().__init__()
        self.subscription = create_subscription(
            name=self.topic.name, subscription="s", kind=SubscriptionType.QUEUE
        )
        give_subscriptions(self.topic)
        (self.cursor,) = get_storage().cursors(self.key)
        add_jobs(self.topic.incarnation, 1, "delayed")
        self.end_offset = 1

    def finish(self, jobs: int) -> None:
        self.add_messages(jobs)
        while self.claim(jobs):
            pass
        self.acknowledge([(1, self.end_offset)])
        self.finish_transactions(jobs)

    def claim(self, jobs: int = 1) -> list[tuple[int, int]]:
        claimed = get_storage().claim(
            self.key,
            subscription="s",
            consumer="c",
            session="c",
            max_messages=jobs,
            max_bytes=2**30,
            lease_seconds=600,
        )
        return [(run.first, run.end) for batch in claimed.batches for run in batch.ranges]

    def acknowledge(self, ranges: list[tuple[int, int]]) -> None:
        get_storage().acknowledge_ranges(self.key, subscription="s", generation=None, ranges=ranges)

    def retry(self) -> None:
        storage = get_storage()
        self.add_messages(1)
        ranges = self.claim()
        assert storage.renew(self.key, subscription="s", session="c", lease_seconds=600, ranges=ranges) == 1
        assert storage.return_claims(self.key, subscription="s", session="c", ranges=ranges) == 1
        assert self.claim() == ranges
        self.acknowledge(ranges)

    def handle_in_transaction(self) -> None:
        self.add_messages(1)
        transaction_id = self.begin()
        reserved = ReservedMessages(segment_id=0, fence=self.cursor.incarnation, ranges=self.claim())
        self.reserve(transaction_id, reserved)
        self.commit(transaction_id)


@pytest.mark.nightly
def test_queue_ignores_finished_jobs() -> None:
    worker = QueueWorker()
    assert_flat_after(worker.finish, worker.retry, worker.handle_in_transaction)


class Pipeline(Application):
    """Writes to its topic and acknowledges there, as a classic consumer does."""

    def __init__(self) -> None:
        super().__init__()
        self.subscription = Group(self.topic).subscription
        give_subscriptions(self.topic)

    def finish(self, number: int) -> None:
        self.add_messages(number)
        self.finish_transactions(number)
        get_storage().acknowledge(self.key, subscription="s", generation=0, position=self.end_offset)

    def transact(self, *, commits: bool) -> None:
        storage, incarnation = get_storage(), self.topic.incarnation
        transaction_id, offset = self.begin(), self.add_messages(1).start
        write(transaction_id, self.topic)
        self.end_offset += 1

        position = storage.backlogs(incarnation=incarnation)[0].position
        assert not storage.list_segment_reservations([0], incarnation=incarnation, subscription="s")
        reserved = ReservedMessages(
            segment_id=0, fence=0, ranges=[(offset, offset + 1)], position=offset + 1, acknowledged=position
        )
        self.reserve(transaction_id, reserved)
        if commits:
            self.commit(transaction_id)
        else:
            transactions.abort(subject=self.subject, transaction_id=transaction_id)

        page = storage.read(self.key, offset=offset, max_bytes=1_000, max_batches=10)
        assert len(page.batches) == 1 + commits


@pytest.mark.nightly
def test_transactions_ignore_finished_ones() -> None:
    pipeline = Pipeline()
    commit, abort = partial(pipeline.transact, commits=True), partial(pipeline.transact, commits=False)
    assert_flat_after(pipeline.finish, commit, abort)
