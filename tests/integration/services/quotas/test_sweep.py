"""The quota sweep ignores idle topics, and acts in the first run after a limit starts to apply."""

from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any

import pytest
from django.db import connection
from django.db.models import F
from django.test.utils import CaptureQueriesContext

from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.topics import TopicRecord
from scalable.models import Namespace, Subscription
from scalable.services import transactions
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services.aged_topics import FOREVER, acknowledge, set_retention, split, subscribe
from tests.support.services.quotas import BATCH_BYTES, KINDS, NAMESPACE_QUOTA, QUOTA, batch, limit, sweep
from tests.support.services.transactions import OWNER, authorized, begin, write
from tests.support.storage import append_batches
from tests.support.topology import make_topic, read_all

pytestmark = pytest.mark.django_db(transaction=True)

SUBSCRIPTIONS = f"{NAMESPACE}/limited/subscriptions"
TENANT_LIMITS = "/admin/v2/tenants/public/limits"
Event = Callable[[], object]


@pytest.fixture
def topic() -> TopicRecord:
    created = make_topic("limited", segments=1)
    set_retention(created, 3_600)
    return created


def store(topic: TopicRecord, count: int, *, segment_id: int = 0) -> None:
    """Append below all services, so that nothing learns of it, as with a node of another version."""
    batches = [batch(number) for number in range(count)]
    append_batches(get_storage(), SegmentKey(topic.incarnation, segment_id), batches, producer=None)


def age_messages(minutes: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE segment_batch SET appended_at = appended_at - make_interval(mins => %s)", [minutes]
        )


def call(method: str, path: str, body: object = None) -> None:
    response = Rest().call(method, path, body)
    assert response.status_code < 300, response.content


def assert_deletes_after(event: Event, topic: TopicRecord) -> None:
    """Check that sweeps delete nothing before the event, and that the first sweep after it does."""
    before = read_all(topic)
    sweep()
    sweep()
    assert read_all(topic) == before

    event()
    stored_count = len(read_all(topic))
    sweep()
    assert len(read_all(topic)) < stored_count


@pytest.mark.core
@pytest.mark.parametrize(
    "quota",
    [
        {"messageTtlSeconds": 600, "storageBytes": 10**6, "subscriptionExpirySeconds": 600},
        {"totalStorageBytes": 10**6},
        {"backlogBytes": 1},
        {"backlogBytes": 3 * BATCH_BYTES, "action": "drop_oldest"},
    ],
    ids=["far from the limits", "namespace", "backlog that only rejects", "acknowledged history"],
)
def test_idle_topic_causes_no_queries(topic: TopicRecord, quota: dict[str, Any]) -> None:
    subscribe(topic)
    call("PUT", f"{SUBSCRIPTIONS}/standby?replicated=true")
    store(topic, 5)
    for name in ("s", "standby"):
        acknowledge(topic, 4, cursor=name)

    def count_queries() -> int:
        sweep()  # Starts the idle clocks.
        with CaptureQueriesContext(connection) as queries:
            sweep()
        return len(queries)

    without_limits = count_queries()
    limit(NAMESPACE_QUOTA, **quota)
    call("POST", TENANT_LIMITS, {"storageBytes": 10**6})
    assert count_queries() == without_limits


# The TTL


def test_first_message_of_an_empty_topic_expires(topic: TopicRecord) -> None:
    def store_and_wait() -> None:
        store(topic, 1)
        age_messages(11)

    limit(messageTtlSeconds=600)
    assert_deletes_after(store_and_wait, topic)


@pytest.mark.parametrize("segment_id", [0, 2], ids=["sealed", "child"])
def test_message_expires_in_any_segment(topic: TopicRecord, segment_id: int) -> None:
    subscribe(topic)
    if segment_id == 0:
        store(topic, 1)
    split(topic, 0)
    store(topic, 1, segment_id=2)
    limit(messageTtlSeconds=600)
    age_messages(9)
    assert_deletes_after(partial(age_messages, 2), topic)


@pytest.mark.parametrize(
    ("own_seconds", "inherited_seconds", "event"),
    [
        (None, None, partial(limit, messageTtlSeconds=600)),
        (None, None, partial(limit, NAMESPACE_QUOTA, messageTtlSeconds=600)),
        (None, 3_600, partial(limit, NAMESPACE_QUOTA, messageTtlSeconds=600)),
        (3_600, 600, partial(limit, messageTtlSeconds=None)),
        (-1, 600, partial(call, "DELETE", QUOTA)),
        (None, None, partial(Namespace.objects.update, quota={"message_ttl_seconds": 600})),
    ],
    ids=["topic", "namespace", "lowered", "inherited again", "exemption removed", "by another version"],
)
def test_changed_ttl_applies_at_once(
    topic: TopicRecord, own_seconds: int | None, inherited_seconds: int | None, event: Event
) -> None:
    limit(messageTtlSeconds=own_seconds, storageBytes=10**6)
    limit(NAMESPACE_QUOTA, messageTtlSeconds=inherited_seconds)
    store(topic, 1)
    age_messages(11)
    assert_deletes_after(event, topic)


def test_message_expires_when_its_transaction_ends(topic: TopicRecord) -> None:
    transaction_id = begin()
    write(transaction_id, topic)
    age_messages(11)
    limit(messageTtlSeconds=600)
    commit = partial(transactions.commit, subject=authorized(OWNER), transaction_id=transaction_id)
    assert_deletes_after(commit, topic)


# Sizes


@pytest.mark.nightly
@pytest.mark.parametrize("field", ["storageBytes", "backlogBytes"])
def test_write_that_fills_several_segments_is_evicted(topic: TopicRecord, field: str) -> None:
    subscribe(topic)
    store(topic, 2)
    split(topic, 0)
    limit(NAMESPACE_QUOTA, **{field: 4 * BATCH_BYTES})
    limit(action="drop_oldest")
    assert_deletes_after(partial(store, topic, 2, segment_id=1), topic)


@pytest.mark.nightly
@pytest.mark.parametrize("kind", KINDS)
def test_changed_action_drops_the_backlog(topic: TopicRecord, kind: str) -> None:
    subscribe(topic, **KINDS[kind])
    store(topic, 5)
    limit(backlogBytes=3 * BATCH_BYTES)
    assert_deletes_after(partial(limit, NAMESPACE_QUOTA, action="drop_oldest"), topic)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("method", "path"),
    [("POST", "s/seek?timestamp=0"), ("POST", "s/undo"), ("PUT", "new?initialPosition=earliest")],
)
def test_backlog_that_returns_is_dropped(topic: TopicRecord, method: str, path: str) -> None:
    subscribe(topic)
    store(topic, 5)
    call("POST", f"{SUBSCRIPTIONS}/s/skip-all")
    limit(backlogBytes=3 * BATCH_BYTES, action="drop_oldest")
    assert_deletes_after(partial(call, method, f"{SUBSCRIPTIONS}/{path}"), topic)


def test_oldest_unfinished_jobs_count_as_backlog(topic: TopicRecord) -> None:
    subscribe(topic, kind=SubscriptionType.QUEUE)
    store(topic, 5)
    key = SegmentKey(topic.incarnation, 0)
    get_storage().acknowledge_ranges(key, subscription="s", generation=None, ranges=[(4, 5)])
    assert_deletes_after(partial(limit, backlogBytes=3 * BATCH_BYTES, action="drop_oldest"), topic)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("path", "field"),
    [(QUOTA, "storageBytes"), (NAMESPACE_QUOTA, "totalStorageBytes"), (TENANT_LIMITS, "storageBytes")],
    ids=["topic", "namespace", "tenant"],
)
@pytest.mark.parametrize("release", ["acknowledgement", "deleted subscription", "retention"])
def test_full_storage_is_freed_once_messages_are_released(
    topic: TopicRecord, path: str, field: str, release: str
) -> None:
    subscribe(topic)
    store(topic, 5)
    limit(path, **{field: 5 * BATCH_BYTES})

    event: Event = partial(acknowledge, topic, 5)
    if release == "deleted subscription":
        event = partial(call, "DELETE", f"{SUBSCRIPTIONS}/s")
    elif release == "retention":
        set_retention(topic, FOREVER)
        acknowledge(topic, 5)
        event = partial(set_retention, topic, 3_600)
    assert_deletes_after(event, topic)


# Subscription expiry


def assert_expires_in_time() -> None:
    """Check that the next sweep starts the period, and that the first sweep after the period ends it."""
    sweep()
    for minutes, remaining in ((9, 1), (1, 0)):
        Subscription.objects.update(idle_since=F("idle_since") - timedelta(minutes=minutes))
        sweep()
        assert Subscription.objects.filter(name="s").count() == remaining


def test_new_subscription_expires_in_time(topic: TopicRecord) -> None:
    limit(NAMESPACE_QUOTA, subscriptionExpirySeconds=600)
    sweep()
    subscribe(topic)
    assert_expires_in_time()


@pytest.mark.parametrize(
    "use", [{"replicated": True}, {"paused_at": F("created_at")}], ids=["replicated", "paused"]
)
def test_period_starts_when_the_use_ends(topic: TopicRecord, use: dict[str, Any]) -> None:
    limit(subscriptionExpirySeconds=600)
    subscribe(topic)
    sweep()

    Subscription.objects.update(idle_since=F("idle_since") - timedelta(minutes=5), **use)
    sweep()
    Subscription.objects.update(replicated=False, paused_at=None)
    assert_expires_in_time()
