"""Trace a key through a topic's segments and subscriptions."""

from typing import Any
from uuid import UUID

import pytest

from scalable.db.prepared import execute
from scalable.domain.keyspace import bucket_hash, key_hash
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.key_ranges import ALL_HASHES, Hashes, KeyRange
from scalable.metadata import topics
from scalable.metadata.topics import TopicRecord
from scalable.services import message_ttl
from scalable.services.messages import trace as trace_service
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from tests.support.rest.client import NAMESPACE, Rest, complete_operation
from tests.support.services.subscriptions import CHECKPOINT, QUARTERS, QUEUE, create
from tests.support.services.transactional_writes import abort, commit
from tests.support.services.transactions import begin, hold_first_message

NAME = TopicName("public", "default", "orders")
TOPIC = f"{NAMESPACE}/orders"
FAR_FUTURE_MS = 4_000_000_000_000


@pytest.fixture
def topic(rest: Rest) -> TopicRecord:
    assert rest.call("PUT", f"{TOPIC}?numInitialSegments=1").status_code == 204
    created = topics.read(NAME)
    create(created, "stream")
    create(created, "queue", kind=QUEUE)
    return created


def publish(rest: Rest, value: str, transaction_id: UUID | None = None, **fields: object) -> None:
    query = f"?transactionId={transaction_id}" if transaction_id else ""
    response = rest.call("POST", f"{TOPIC}/messages{query}", {"key": "k", "value": value, **fields})
    assert response.status_code == 200, response.content


def trace(rest: Rest, query: str = "") -> Any:
    return rest.json(f"{TOPIC}/trace?key=k{query}")


def deliveries(rest: Rest, subscription: str, query: str = "") -> list[Any]:
    return [each["subscriptions"][subscription] for each in trace(rest, query)["messages"]]


def states(rest: Rest, subscription: str, query: str = "") -> list[str]:
    return [each["state"] for each in deliveries(rest, subscription, query)]


def acknowledge(topic: TopicRecord, cursor: str, *offsets: int, hashes: Hashes = ALL_HASHES) -> None:
    ranges = [(offset, offset + 1) for offset in offsets]
    store = SegmentKey(topic.incarnation, 0)
    get_storage().acknowledge_ranges(
        store, subscription=cursor, generation=None, ranges=ranges, hashes=hashes
    )


def test_key_is_followed_across_a_split(rest: Rest, topic: TopicRecord) -> None:
    create(topic, "spark", kind=CHECKPOINT)
    publish(rest, "a")
    publish(rest, "not this", key="other")
    publish(rest, "b")
    complete_operation(rest, f"{TOPIC}/split/0")
    publish(rest, "c")
    acknowledge(topic, "stream", 0)

    found = trace(rest)

    parent, child = (each["segmentId"] for each in found["path"])
    positions = [(each["segmentId"], each["offset"], each["value"]) for each in found["messages"]]
    assert positions == [(parent, 0, "a"), (parent, 2, "b"), (child, 0, "c")]
    assert states(rest, "stream") == ["acknowledged", "unacknowledged", "waiting_for_parent"]
    assert states(rest, "spark") == ["unacknowledged", "unacknowledged", "waiting_for_parent"]
    assert states(rest, "queue") == ["waiting"] * 3
    newest = trace(rest, "&order=newest&count=2")
    assert states(rest, "stream", f"&cursor={newest['cursor']}") == ["acknowledged"]


def test_queue_shows_claims_delays_and_single_acknowledgements(rest: Rest, topic: TopicRecord) -> None:
    for value in "abcd":
        publish(rest, value)
    publish(rest, "later", deliverAtMs=FAR_FUTURE_MS)
    get_storage().claim(
        SegmentKey(topic.incarnation, 0),
        subscription="queue",
        consumer="worker-1",
        session="session",
        max_messages=3,
        max_bytes=2**20,
        lease_seconds=600,
    )
    acknowledge(topic, "queue", 1)
    execute("UPDATE segment_pending SET due_at = now() - interval '1 second' WHERE first_offset = 2", [])

    found = [(each["state"], each["deliveries"], each["consumer"]) for each in deliveries(rest, "queue")]

    assert found == [
        ("delivered", 1, "worker-1"),
        ("acknowledged", 0, None),
        ("waiting", 1, None),
        ("waiting", 0, None),
        ("delayed", 0, None),
    ]
    assert deliveries(rest, "queue")[-1]["dueAtMs"] == FAR_FUTURE_MS
    assert states(rest, "stream") == ["unacknowledged"] * 5


def test_transactions_are_named_but_their_values_stay_hidden(rest: Rest, topic: TopicRecord) -> None:
    holder, aborted, blocker = begin(), begin(), begin()
    publish(rest, "held")
    hold_first_message(holder, topic)
    publish(rest, "secret", aborted, properties={"a": "secret"})
    abort(aborted)
    publish(rest, "secret", blocker)
    publish(rest, "behind")
    complete_operation(rest, f"{TOPIC}/split/0")
    publish(rest, "in the child")

    assert "secret" not in str(trace(rest, "&decode=true"))
    assert [(each["state"], each["transactionId"]) for each in deliveries(rest, "stream")] == [
        ("acknowledging", str(holder)),
        ("aborted", str(aborted)),
        ("uncommitted", str(blocker)),
        ("blocked", str(blocker)),
        ("blocked", str(blocker)),
    ]
    assert states(rest, "queue")[-2:] == ["blocked", "waiting"]
    commit(blocker)
    assert states(rest, "queue")[1:] == ["aborted", "waiting", "waiting", "waiting"]


def test_divided_subscription_uses_the_cursor_of_the_key(rest: Rest, topic: TopicRecord) -> None:
    create(topic, "shared", divided=True)
    publish(rest, "a")
    (own,) = (each for each in QUARTERS if KeyRange(0, each).has_hash(bucket_hash(key_hash("k"))))
    for other in set(QUARTERS) - {own}:
        acknowledge(topic, "shared", 0, hashes=other)
    assert states(rest, "shared") == ["unacknowledged"]
    acknowledge(topic, "shared", 0, hashes=own)
    assert states(rest, "shared") == ["acknowledged"]


def test_dead_letters_are_shown_only_to_their_readers(rest: Rest, topic: TopicRecord) -> None:
    for value in "ab":
        publish(rest, value)
    acknowledge(topic, "queue", 0, 1)
    for name, subscription, message_id in (
        ("orders-queue-DLQ", "queue", "0:1"),
        ("failed", "queue", "0:0"),
        ("failed", "another", "0:1"),
    ):
        rest.call("PUT", f"{NAMESPACE}/{name}?numInitialSegments=1")
        origin = {"topic": str(NAME), "subscription": subscription, "message-id": message_id}
        properties = {f"original-{part}": value for part, value in origin.items()}
        rest.call("POST", f"{NAMESPACE}/{name}/messages", {"key": "k", "value": "", "properties": properties})

    assert states(rest, "queue") == ["acknowledged", "dead_lettered"]
    assert deliveries(rest, "queue")[1]["deadLetter"] == {
        "topic": f"{NAME}-queue-DLQ",
        "segmentId": 0,
        "offset": 0,
    }
    assert states(rest, "queue", "&deadLetterTopic=failed") == ["dead_lettered", "acknowledged"]
    assert all(each["deadLettersChecked"] for each in trace(rest)["subscriptions"])

    rest.call("POST", f"{TOPIC}/permissions/support", ["read"])
    support = Rest("support")
    assert states(support, "queue") == ["acknowledged"] * 2
    assert [each["name"] for each in trace(support)["subscriptions"] if not each["deadLettersChecked"]] == [
        "queue"
    ]
    assert support.error("GET", f"{TOPIC}/trace?key=k&deadLetterTopic=failed") == (403, "forbidden")


def test_delayed_job_outlives_the_ttl_of_a_stream(rest: Rest, topic: TopicRecord) -> None:
    publish(rest, "later", deliverAtMs=FAR_FUTURE_MS)
    publish(rest, "now")
    rest.call("POST", f"{TOPIC}/quota", {"messageTtlSeconds": 60})
    execute("UPDATE segment_batch SET appended_at = appended_at - interval '1 hour'", [])
    message_ttl.expire_messages(topic.incarnation)
    assert (states(rest, "queue"), states(rest, "stream")) == (["delayed"], ["expired"])


def test_subscriptions_are_bounded(rest: Rest, topic: TopicRecord, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trace_service, "MAX_SUBSCRIPTIONS", 1)
    publish(rest, "a")
    found = trace(rest)
    assert (list(found["messages"][0]["subscriptions"]), found["omittedSubscriptions"]) == (["queue"], 1)
    assert states(rest, "stream", "&subscription=stream") == ["unacknowledged"]
    assert rest.error("GET", f"{TOPIC}/trace?key=k&subscription=none") == (404, "subscription_not_found")


def test_list_mentions_the_messages_that_a_transaction_hides(rest: Rest, topic: TopicRecord) -> None:
    def read() -> tuple[int, int]:
        page = rest.json(f"{TOPIC}/messages")
        return len(page["messages"]), page["heldBack"]

    publish(rest, "before")
    transaction_id = begin()
    publish(rest, "inside", transaction_id)
    publish(rest, "behind")
    assert read() == (1, 2)

    commit(transaction_id)
    assert read() == (3, 0)
