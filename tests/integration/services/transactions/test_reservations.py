"""Two transactions never commit the same input, whatever else happens to its cursor."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from uuid import UUID

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from scalable.db import prepared
from scalable.domain.access import Subject
from scalable.domain.errors import ScalableError, TransactionConflict, TransactionExpired, TransactionUnknown
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.services import transactions
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.subscriptions import seek
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.frames import Hold, ReservedMessages
from tests.support.locks import wait_for_lock_waiters
from tests.support.services.consumer_group import Group
from tests.support.services.transactions import OWNER, authorized, begin, expire, give_subscriptions
from tests.support.storage import get_backlog, get_cursor_incarnation, in_threads
from tests.support.topology import append_everywhere, make_topic

pytestmark = pytest.mark.django_db(transaction=True)


class Input:
    """Subscription `s` of a topic with two segments. Each has three delivered messages."""

    def __init__(self, kind: str) -> None:
        self.topic, self.is_queue = make_topic("input", segments=2), kind == "QUEUE"
        self.keys = [SegmentKey(self.topic.incarnation, segment_id) for segment_id in (0, 1)]
        self.subscription = subscriptions.create_subscription(
            name=self.topic.name, subscription="s", kind=SubscriptionType(kind)
        )
        for number in range(3):
            append_everywhere(self.topic, str(number))
        if self.is_queue:
            self.fences = [get_cursor_incarnation(get_storage(), key) for key in self.keys]
            assert self.claim(0) == self.claim(1) == [0, 1, 2]
        else:
            self.group = Group(self.topic)
            self.group.join("a")
            self.fences = [self.group.generation(segment_id) for segment_id in (0, 1)]
        give_subscriptions(self.topic)

    def claim(self, segment_id: int) -> list[int]:
        """Return the deliverable offsets. Their new claims expire at once."""
        result = get_storage().claim(
            self.keys[segment_id],
            subscription="s",
            consumer="a",
            session="a",
            max_messages=10,
            max_bytes=10_000,
            lease_seconds=0,
        )
        return [batch.base_offset for batch in result.batches]

    def request(
        self, transaction_id: UUID, offsets: dict[int, int], max_deliveries: int | None = None
    ) -> Hold:
        cursors = [
            ReservedMessages(
                segment_id=key,
                fence=self.fences[key],
                ranges=[(offset, offset + 1)],
                position=0 if self.is_queue else offset + 1,
            )
            for key, offset in offsets.items()
        ]
        return Hold(transaction_id=str(transaction_id), cursors=cursors, max_deliveries=max_deliveries)

    def reserve(self, *requests: Hold) -> list[ScalableError | None]:
        return transactions.add_reservations(subject=OWNER, subscription=self.subscription, requests=requests)

    def hold(self, transaction_id: UUID, offsets: dict[int, int], max_deliveries: int | None = None) -> UUID:
        (error,) = self.reserve(self.request(transaction_id, offsets, max_deliveries))
        if error:
            raise error
        return transaction_id

    def acknowledge_first(self) -> None:
        get_storage().acknowledge_ranges(self.keys[0], subscription="s", generation=None, ranges=[(0, 1)])

    def recreate(self) -> None:
        subscriptions.delete_subscription(name=self.topic.name, subscription="s", force=True)
        subscriptions.create_subscription(name=self.topic.name, subscription="s", kind=self.subscription.type)

    @property
    def backlogs(self) -> list[int]:
        return [get_backlog(get_storage(), key, subscription="s") for key in self.keys]


@pytest.fixture(params=["STREAM", "QUEUE"])
def source(request: pytest.FixtureRequest) -> Input:
    return Input(request.param)


def commit(transaction_id: UUID) -> None:
    transactions.commit(subject=OWNER, transaction_id=transaction_id)


def test_rejected_hold_changes_nothing(source: Input) -> None:
    first, second, expired = source.hold(begin(), {1: 0}), begin(), begin()
    source.hold(first, {1: 0})  # A retry.
    with pytest.raises(TransactionConflict, match="another open transaction"):
        source.hold(second, {0: 0, 1: 0})
    assert source.backlogs == [3, 3]
    commit(first)
    with pytest.raises(TransactionConflict, match="already acknowledged"):
        source.hold(second, {0: 0, 1: 0})
    with pytest.raises(TransactionConflict, match="not been delivered"):
        source.hold(second, {0: 3})
    with pytest.raises(TransactionUnknown):
        source.hold(transactions.begin(subject=authorized(Subject("other"))).transaction_id, {0: 0})
    expire(expired)
    with pytest.raises(TransactionExpired):
        source.hold(expired, {0: 0})
    commit(second)
    assert source.backlogs == [3, 2]
    assert not source.is_queue or source.claim(0) == [0, 1, 2]


def test_transactions_share_one_statement(source: Input) -> None:
    first, second = begin(), begin()
    requests = source.request(first, {0: 0}), source.request(second, {1: 0}), source.request(first, {})
    with CaptureQueriesContext(connection) as statements:
        assert source.reserve(*requests) == [None, None, None]
    assert len(statements) == 1

    commit(second)
    assert source.backlogs == [3, 2]


def test_rejection_affects_only_its_own_request_of_a_group(source: Input) -> None:
    first, rival, expired, last = begin(), begin(), begin(), begin()
    expire(expired)
    errors = source.reserve(
        source.request(first, {1: 0}),
        source.request(rival, {0: 0, 1: 0}),
        source.request(expired, {0: 0}),
        Hold(transaction_id="malformed"),
        source.request(last, {0: 0}),
    )
    codes = [error.code if error else None for error in errors]
    assert codes == [None, "transaction_conflict", "transaction_expired", "transaction_unknown", None]

    commit(first)
    commit(last)
    assert source.backlogs == [2, 2]


@pytest.mark.parametrize("busy", ["header", "cursor"])
def test_group_locks_all_headers_and_then_the_cursors_in_order(source: Input, busy: str) -> None:
    first, second = begin(), begin()
    reserve = partial(source.reserve, source.request(first, {1: 0}), source.request(second, {0: 0}))
    with ThreadPoolExecutor() as pool, transaction.atomic():
        if busy == "header":
            get_storage().lock_transaction(second)
        else:
            prepared.execute("SELECT FROM segment_cursor ORDER BY cursor_id LIMIT 1 FOR UPDATE")
        reserving = pool.submit(in_threads, [reserve])
        wait_for_lock_waiters()
        prepared.execute("SELECT FROM segment_cursor FOR UPDATE NOWAIT")
    assert reserving.result() == [[None, None]]


def test_one_of_many_racing_transactions_commits(source: Input) -> None:
    def attempt(offsets: dict[int, int]) -> bool:
        try:
            commit(source.hold(begin(), offsets))
        except TransactionConflict:
            return False
        return True

    assert sum(in_threads([partial(attempt, order) for order in [{0: 0, 1: 0}, {1: 0, 0: 0}] * 2])) == 1
    assert source.backlogs == [2, 2]


INTERFERENCES: dict[str, Callable[[Input], object]] = {
    "acknowledge": Input.acknowledge_first,
    "seek": lambda source: seek.seek(name=source.topic.name, subscription="s", start="earliest"),
    "clear": lambda source: seek.clear_backlog(name=source.topic.name, subscription="s"),
    "expire": lambda source: get_storage().trim(source.keys[0], before_offset=1, max_batches=1),
    "delete": Input.recreate,
}


@pytest.mark.parametrize("interference", INTERFERENCES)
def test_commit_fails_as_a_whole_if_its_input_was_taken(source: Input, interference: str) -> None:
    transaction_id = source.hold(begin(), {0: 0, 1: 0})
    INTERFERENCES[interference](source)
    before = source.backlogs
    with pytest.raises(TransactionConflict):
        commit(transaction_id)
    assert source.backlogs == before
    assert not source.is_queue or [len(source.claim(0)), len(source.claim(1))] == before
    with pytest.raises(TransactionConflict):
        source.hold(begin(), {0: 0, 1: 0})


def test_commit_locks_cursors_in_order_and_sees_a_concurrent_acknowledgement(source: Input) -> None:
    transaction_id = source.hold(source.hold(begin(), {1: 0}), {0: 0})
    with ThreadPoolExecutor() as pool, transaction.atomic():
        source.acknowledge_first()
        committing = pool.submit(in_threads, [partial(commit, transaction_id)])
        wait_for_lock_waiters()
        prepared.execute("SELECT FROM segment_cursor, scalable_subscription FOR UPDATE NOWAIT", [])
    assert isinstance(committing.exception(), TransactionConflict)


def test_queue_hold_survives_expiry_and_disconnect_until_the_timeout() -> None:
    source = Input("QUEUE")
    transaction_id = source.hold(begin(), {0: 1}, max_deliveries=1)
    get_storage().return_claims(source.keys[0], subscription="s", session="a", ranges=[(0, 3)])
    assert source.claim(0) == [0, 2]
    with pytest.raises(TransactionConflict, match="dead letter"):
        source.hold(transaction_id, {0: 2}, max_deliveries=1)
    expire(transaction_id)
    transactions.abort_failed()
    assert source.claim(0) == [0, 1, 2]


def test_cumulative_hold_cannot_pass_another() -> None:
    source = Input("STREAM")
    source.hold(begin(), {0: 1})
    for offset in (0, 2):
        with pytest.raises(TransactionConflict, match="another open transaction"):
            source.hold(begin(), {0: offset})


@pytest.mark.core
def test_abort_completes_a_handover_and_fences_the_old_deliveries() -> None:
    source = Input("STREAM")
    transaction_id = source.hold(begin(), {0: 0, 1: 0})
    source.group.join("b")
    transactions.abort(subject=OWNER, transaction_id=transaction_id)
    assert set(source.group.owners().values()) == {"a", "b"}
    for segment_id in (0, 1):
        with pytest.raises(TransactionConflict, match="delivered before"):
            source.hold(begin(), {segment_id: 1})
