"""Dead-letter handling against a live node."""

import asyncio
from contextlib import suppress
from itertools import product
from typing import Any

import pytest

from scalable.client import (
    Admin,
    AsyncMultiTopicQueueConsumer,
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncTransactionClient,
    DeadLetterFailed,
    LastAttemptShared,
    TransactionConflict,
)
from scalable.client.consumer.dead_letter import DeadLetterPublisher
from scalable.client.consumer.queue import isolation
from scalable.client.consumer.queue.segment import QueueMessage
from scalable.client.producer.batches import MessageId
from scalable.domain.errors import Forbidden, InvalidName, InvalidParameter, TopicNameReserved
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.dead_letters import default_topic
from scalable.wire.records.header import NO_ATTRIBUTES
from tests.support.client.proxy import crashing
from tests.support.client.queues import (
    LONG_ACK_TIMEOUT,
    WAIT_SECONDS,
    member,
    numbers,
    take,
    wait_for_claims,
    wait_for_topic,
)
from tests.support.client.streams import fill
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.waiting import eventually


@pytest.mark.core
async def test_poison_message_is_dead_lettered(live_node: LiveNode, admin: Admin, topic: str) -> None:
    async with AsyncProducer(live_node.url, topic, live_node.admin_token) as producer:
        poison = await producer.send("k", b"poison", properties={"colour": "red"}, event_time_ms=5)
        await producer.send("k", b"good")
    options = {"max_deliveries": 3, "negative_ack_backoff": (0.0, 0.1, 2.0)}
    tries = 0
    async with member(live_node, topic, "a", **options) as consumer:
        dead_letter_topic = str(consumer.dead_letter_topic)
        assert dead_letter_topic == f"{topic}-tasks-DLQ"
        while tries < 3:
            message = await consumer.receive(timeout_seconds=WAIT_SECONDS)
            if message.value == b"poison":
                tries += 1
                assert message.deliveries == tries
                consumer.negative_acknowledge(message)
            else:
                consumer.acknowledge(message)
        async with AsyncQueueConsumer(
            live_node.url, await wait_for_topic(admin, dead_letter_topic), "inspector", live_node.admin_token
        ) as dlq_consumer:
            (letter,) = await take(dlq_consumer, 1)
            dlq_consumer.acknowledge(letter)
        assert (letter.key, letter.value, letter.event_time_ms) == ("k", b"poison", 5)
        assert letter.properties == {
            "colour": "red",
            "original-topic": topic,
            "original-subscription": "tasks",
            "original-message-id": f"{poison.segment_id}:{poison.offset}",
            "deliveries": "3",
        }
        await wait_until_drained(admin, topic, "tasks")
        await consumer.flush()
    async with member(live_node, topic, "late") as late:
        with pytest.raises(TimeoutError):
            await late.receive(timeout_seconds=0.5)


@pytest.mark.nightly
def test_custom_topic_gets_dead_letter_retention(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_RETENTION_SECONDS="86400")
    topic, failed = "topic://public/default/payments", "topic://public/default/failed-payments"

    async def reject_message(admin: Admin) -> None:
        await fill(node, topic, 0, 1)
        async with member(node, topic, "a", max_deliveries=1, dead_letter_topic=failed) as consumer:
            consumer.negative_acknowledge(*await take(consumer, 1))
            await wait_for_topic(admin, failed)

    with Admin(node.url, node.admin_token) as admin:
        admin.create_topic(topic)
        asyncio.run(reject_message(admin))
        assert admin.get_retention(failed)["retentionSeconds"] == 14 * 86_400


@pytest.mark.nightly
async def test_large_dead_letter_omits_origin_properties(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    async with AsyncProducer(live_node.url, topic, live_node.admin_token) as producer:
        await producer.send("k", bytes(5 * 1024 * 1024 - 2), properties={"a": "b"})
    options = {"max_deliveries": 1, "prefetch_messages": 1}
    async with member(live_node, topic, "a", **options) as consumer:
        consumer.negative_acknowledge(*await take(consumer, 1))
        dead_letter_topic = await wait_for_topic(admin, str(consumer.dead_letter_topic))
        async with AsyncQueueConsumer(
            live_node.url, dead_letter_topic, "inspector", live_node.admin_token
        ) as dlq_consumer:
            (letter,) = await take(dlq_consumer, 1)
        assert letter.properties == {"a": "b"}
        await wait_until_drained(admin, topic, "tasks")


async def test_consumer_crashes_count_towards_max_deliveries(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    await fill(live_node, topic, 0, 1)
    options = {"max_deliveries": 2, **LONG_ACK_TIMEOUT}
    for deliveries in (1, 1, 2):  # The first crash only makes the message a suspect.
        async with crashing(
            live_node.url,
            lambda url: AsyncQueueConsumer(url, topic, "tasks", live_node.admin_token, **options),
        ) as consumer:
            (message,) = await take(consumer, 1)
            assert message.deliveries == deliveries
    async with member(live_node, topic, "a", max_deliveries=2) as consumer:
        dead_letter_topic = await wait_for_topic(admin, str(consumer.dead_letter_topic))
        async with AsyncQueueConsumer(
            live_node.url, dead_letter_topic, "inspector", live_node.admin_token
        ) as dlq_consumer:
            assert numbers(await take(dlq_consumer, 1)) == [0]


async def test_seek_does_not_count_as_delivery(live_node: LiveNode, admin: Admin, topic: str) -> None:
    await fill(live_node, topic, 0, 10)
    async with member(live_node, topic, "a", max_deliveries=1) as consumer:
        (first,) = await take(consumer, 1)
        consumer.acknowledge(first)
        await consumer.flush()
        await wait_for_claims(admin, topic, 9)
        for _ in range(2):
            admin.seek(topic, "tasks", 0)
        left: list[QueueMessage] = []
        while len(left) < 10:  # ignore messages prefetched before the seeks
            (message,) = await take(consumer, 1)
            left += [message] if message.incarnation == first.incarnation + 2 else []
    assert numbers(left) == list(range(10))
    assert {message.deliveries for message in left} == {1}


@pytest.mark.slow
async def test_close_waits_for_dead_letters_in_flight(live_node: LiveNode, admin: Admin, topic: str) -> None:
    await fill(live_node, topic, 0, 300)
    options = {"max_deliveries": 1, "prefetch_messages": 300}
    async with member(live_node, topic, "a", negative_ack_backoff=(0.0, 0.0, 1.0)) as consumer:
        for message in await take(consumer, 300):
            consumer.negative_acknowledge(message)
    async with member(live_node, topic, "b", **options) as leaving:
        letters = leaving._dead_letters
        assert letters is not None
        async with asyncio.timeout(WAIT_SECONDS):
            while letters._producer is None or not letters._producer.pending_messages:  # noqa: ASYNC110
                await asyncio.sleep(0)  # A timer could miss the whole round trip.
    dead_letter_topic = await wait_for_topic(admin, f"{topic}-tasks-DLQ")
    async with (
        member(live_node, topic, "c", **options),
        AsyncQueueConsumer(
            live_node.url, dead_letter_topic, "inspector", live_node.admin_token
        ) as dlq_consumer,
    ):
        assert numbers(await take(dlq_consumer, 300)) == list(range(300))
        await eventually(lambda: admin.get_subscription(topic, "tasks")["msgBacklog"] == 0)
        with pytest.raises(TimeoutError):
            await dlq_consumer.receive(timeout_seconds=0.5)


async def test_message_is_kept_while_dead_letter_topic_is_unavailable(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    await fill(live_node, topic, 0, 1)
    options = {"max_deliveries": 1, "dead_letter_topic": "topic://public/elsewhere/dead-letters"}
    async with member(live_node, topic, "a", **options) as consumer:
        consumer.negative_acknowledge(await consumer.receive(timeout_seconds=WAIT_SECONDS))
        with pytest.raises(DeadLetterFailed, match="public/elsewhere"):
            await consumer.receive(timeout_seconds=WAIT_SECONDS)
    async with member(live_node, topic, "b") as consumer:
        assert numbers(await take(consumer, 1)) == [0]


async def process_jobs(
    consumer: AsyncQueueConsumer, client: AsyncTransactionClient, style: str, limit: int, done: set[int]
) -> int:
    """Fail each batch with job 1 until no job has an attempt left, and return how often job 1 ran."""
    runs, failed_alone = 0, False
    while len(done) < 4 or not failed_alone:
        batch = await consumer.receive_batch(9, WAIT_SECONDS)
        jobs = numbers(batch)
        if 1 in jobs:
            runs += 1
            failed_alone = jobs == [1] and batch[0].deliveries == limit
        else:
            done.update(jobs)
        if style == "negative":
            for message in batch:
                (consumer.negative_acknowledge if 1 in jobs else consumer.acknowledge)(message)
            continue
        with suppress(KeyError):
            async with client.transaction() as transaction:
                consumer.acknowledge_batch(batch, transaction=transaction)
                if 1 in jobs:
                    raise KeyError
    return runs


@pytest.mark.slow
async def test_only_the_bad_job_of_a_batch_is_dead_lettered(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    admin.publish_messages(topic, [{"key": "k", "value": str(number)} for number in range(5)])
    url, token = live_node.url, live_node.admin_token
    async with AsyncTransactionClient(url, token) as client:
        for style, limit in product(["abort", "negative"], [1, 2, 3]):
            name, done = f"{style}-{limit}", set[int]()
            async with AsyncQueueConsumer(
                url,
                topic,
                name,
                token,
                max_deliveries=limit,
                negative_ack_backoff=(0, 0, 1),
                **LONG_ACK_TIMEOUT,
            ) as consumer:
                assert await process_jobs(consumer, client, style, limit, done) == max(limit, 2), name
                await wait_until_drained(admin, topic, name)
            (letter,) = admin.browse_messages(f"{topic}-{name}-DLQ")["messages"]
            assert letter["properties"]["original-message-id"] == "0:1"
            assert letter["properties"]["deliveries"] == str(limit)


@pytest.mark.nightly
async def test_abort_blames_only_a_message_that_was_alone(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    await fill(live_node, topic, 0, 2)
    async with (
        AsyncTransactionClient(live_node.url, live_node.admin_token) as client,
        member(live_node, topic, "a", max_deliveries=1) as consumer,
    ):
        transaction = await client.begin()
        for _ in range(2):
            consumer.acknowledge(*await take(consumer, 1), transaction=transaction)
            await transaction.flush()
        await transaction.abort()
        transaction = await client.begin()
        consumer.acknowledge(*await take(consumer, 1), transaction=transaction)
        with pytest.raises(TimeoutError):  # The other suspect does not join the transaction.
            await consumer.receive(0.2)
        await transaction.abort()
        consumer.acknowledge(*await take(consumer, 1))
        await wait_until_drained(admin, topic, "tasks")
    assert len(admin.browse_messages(f"{topic}-tasks-DLQ")["messages"]) == 1


async def abort_fixed_batch(
    consumer: AsyncQueueConsumer, client: AsyncTransactionClient, size: int, style: str
) -> None:
    transaction = await client.begin()
    if style == "at-once":
        consumer.acknowledge_batch(await take(consumer, size), transaction=transaction)
    else:
        for _ in range(size):
            consumer.acknowledge(*await take(consumer, 1), transaction=transaction)
            await transaction.flush()
    await transaction.abort()


@pytest.mark.nightly
@pytest.mark.parametrize("style", ["at-once", "one-by-one"])
async def test_transaction_of_fixed_size_dead_letters_no_healthy_job(
    live_node: LiveNode, admin: Admin, topic: str, monkeypatch: pytest.MonkeyPatch, style: str
) -> None:
    monkeypatch.setattr(isolation, "MAX_WAIT_SECONDS", 0)
    await fill(live_node, topic, 0, 5)
    async with (
        AsyncTransactionClient(live_node.url, live_node.admin_token) as client,
        member(live_node, topic, "a", max_deliveries=1) as consumer,
    ):
        await abort_fixed_batch(consumer, client, 5, style)  # All five become suspects.
        for _ in range(2):
            await abort_fixed_batch(consumer, client, 5, style)
            with pytest.raises(LastAttemptShared, match="had to run alone"):
                await consumer.receive(1)

        # Suspects can commit together, and one that fails alone still becomes a dead letter.
        bad, *healthy = await take(consumer, 5)
        async with client.transaction() as transaction:
            consumer.acknowledge_batch(healthy[1:], transaction=transaction)
        transaction = await client.begin()
        for _ in range(2):  # Neither a repeated acknowledgement nor a concurrent handler excuses it.
            consumer.acknowledge(bad, transaction=transaction)
        await transaction.abort()
        consumer.acknowledge(healthy[0])
        await wait_until_drained(admin, topic, "tasks")
        with pytest.raises(TimeoutError):
            await consumer.receive(0.01)
    (letter,) = admin.browse_messages(f"{topic}-tasks-DLQ")["messages"]
    assert letter["properties"]["original-message-id"] == f"0:{bad.message_id.offset}"


async def test_conflict_of_another_message_does_not_count_a_last_attempt(
    live_node: LiveNode, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(isolation, "MAX_WAIT_SECONDS", 0)
    await fill(live_node, topic, 0, 2)
    async with (
        AsyncTransactionClient(live_node.url, live_node.admin_token) as client,
        member(live_node, topic, "a", max_deliveries=1) as consumer,
    ):
        await abort_fixed_batch(consumer, client, 2, "at-once")
        finished, healthy = await take(consumer, 2)
        consumer.acknowledge(finished)
        await consumer.flush()
        with pytest.raises(TransactionConflict):
            async with client.transaction() as transaction:
                consumer.acknowledge_batch([finished, healthy], transaction=transaction)
        with pytest.raises(LastAttemptShared):
            await consumer.receive(1)
        assert numbers(await take(consumer, 1)) == numbers([healthy])


@pytest.mark.nightly
async def test_worker_needs_only_produce_and_consume(live_node: LiveNode, admin: Admin, topic: str) -> None:
    await fill(live_node, topic, 0, 1)
    url, foreign = live_node.url, f"{topic}-taken-DLQ"
    admin.create_topic(foreign)
    admin.grant_on_namespace("public/default", "wide", ["produce", "consume"])
    admin.grant_on_topic(topic, "narrow", ["produce", "consume"])
    tokens = {role: admin.mint_token(role)["token"] for role in ("wide", "narrow")}
    for role, token in tokens.items():
        async with AsyncQueueConsumer(url, topic, role, token, max_deliveries=1) as worker:
            worker.negative_acknowledge(await worker.receive(WAIT_SECONDS))
            await wait_until_drained(admin, topic, role)
        assert len(admin.browse_messages(f"{topic}-{role}-DLQ")["messages"]) == 1

    # The name of a subscription gives no access to an existing topic.
    async with AsyncQueueConsumer(url, topic, "taken", tokens["narrow"], max_deliveries=1) as worker:
        worker.negative_acknowledge(await worker.receive(WAIT_SECONDS))
        with pytest.raises(DeadLetterFailed, match="lacks the"):
            await worker.receive(WAIT_SECONDS)
    assert not admin.browse_messages(foreign)["messages"]
    with Admin(url, tokens["narrow"]) as narrow, pytest.raises(Forbidden):
        narrow.browse_messages(f"{topic}-narrow-DLQ")
    with Admin(url, tokens["wide"]) as wide:
        wide.create_subscription(foreign, "more", kind="QUEUE")
        with pytest.raises(DeadLetterFailed, match="admin permission"):
            wide.create_dead_letter_topic(foreign, "more")
    admin.grant_on_topic(topic, "narrow", ["consume"])
    with Admin(url, tokens["narrow"]) as narrow:
        await eventually(lambda: is_forbidden(narrow, f"{topic}-narrow-DLQ"))

    options: dict[str, Any] = {
        "max_deliveries": 1,
        "dead_letter_topic": "custom",
        "properties": {"jobs": "true"},
    }
    admin.set_properties(topic, {"jobs": "true"})
    async with AsyncMultiTopicQueueConsumer(url, "public/default", "all", tokens["wide"], **options) as multi:
        multi.negative_acknowledge(await multi.receive(WAIT_SECONDS))
        with pytest.raises(DeadLetterFailed, match="admin permission"):
            await multi.receive(WAIT_SECONDS)


@pytest.mark.core
def test_worker_cannot_reach_another_topic_through_its_dead_letters(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    admin.grant_on_topic(topic, "intruder", ["produce", "consume"])
    admin.create_topic(f"{topic}-eu")
    with Admin(live_node.url, admin.mint_token("intruder")["token"]) as intruder:
        for subscription in ("eu-billing", "us-billing"):
            intruder.create_subscription(topic, subscription, kind="QUEUE")
        with pytest.raises(DeadLetterFailed, match="reserved"):
            intruder.create_dead_letter_topic(topic, "eu-billing")
        intruder.create_dead_letter_topic(topic, "us-billing")  # Its rightful owner does not exist yet.
        intruder.publish_messages(f"{topic}-us-billing-DLQ", [{"value": "forged"}])
    with pytest.raises(TopicNameReserved, match="us-billing-DLQ"):
        admin.create_topic(f"{topic}-us")
    admin.create_topic(f"{topic}-us-billing")  # None of its default names is taken.
    admin.create_subscription(f"{topic}-eu", "billing", kind="QUEUE")
    with pytest.raises(InvalidParameter, match="can write to it"):
        admin.redrive(f"{topic}-eu", "billing", dead_letter_topic=f"{topic}-us-billing-DLQ")
    assert admin.redrive(topic, "us-billing")["redriven"] == 1
    admin.delete_topic(f"{topic}-us-billing-DLQ", force=True)
    admin.create_topic(f"{topic}-us")
    with pytest.raises(InvalidName, match="workers of a topic"):
        admin.mint_token("topic:orders")


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("creator", ["nobody", "worker", "administrator"])
async def test_two_topics_never_share_a_default_dead_letter_topic(
    live_node: LiveNode, admin: Admin, topic: str, creator: str
) -> None:
    owner, shared = f"{topic}-eu", f"{topic}-eu-billing-DLQ"
    admin.create_topic(owner)
    admin.create_subscription(owner, "billing", kind="QUEUE")
    if creator == "worker":
        admin.create_dead_letter_topic(owner, "billing")
        admin.delete_subscription(owner, "billing")
    elif creator == "administrator":
        admin.create_topic(shared)
    url, token = live_node.url, live_node.admin_token
    for source in (topic, owner):
        admin.publish_messages(source, [{"value": "job"}])
    async with AsyncQueueConsumer(url, topic, "eu-billing", token, max_deliveries=1) as worker:
        worker.negative_acknowledge(await worker.receive(WAIT_SECONDS))
        with pytest.raises(DeadLetterFailed, match="dead letters of another topic"):
            await worker.receive(WAIT_SECONDS)
    assert admin.get_subscription(topic, "eu-billing")["msgBacklog"] == 1
    async with AsyncQueueConsumer(url, owner, "billing", token, max_deliveries=1) as worker:
        worker.negative_acknowledge(await worker.receive(WAIT_SECONDS))
        await wait_until_drained(admin, owner, "billing")
    (letter,) = admin.browse_messages(shared)["messages"]
    assert letter["properties"]["original-topic"] == owner


async def test_consumer_uses_its_own_grant_on_the_dead_letter_topic(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    await fill(live_node, topic, 0, 1)
    admin.create_topic(f"{topic}-tasks-DLQ")
    admin.grant_on_topic(topic, "reader", ["consume"])
    admin.grant_on_topic(f"{topic}-tasks-DLQ", "reader", ["produce"])
    token = admin.mint_token("reader")["token"]
    async with AsyncQueueConsumer(live_node.url, topic, "tasks", token, max_deliveries=1) as worker:
        worker.negative_acknowledge(await worker.receive(WAIT_SECONDS))
        await wait_until_drained(admin, topic, "tasks")


@pytest.mark.nightly
def test_workers_role_includes_workers_of_the_namespace(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    admin.grant_on_namespace("public/default", "everywhere", ["produce", "consume"])
    admin.grant_on_namespace("public/default", "sender", ["produce"])
    admin.grant_on_topic(topic, "topic:orders", ["admin"])
    with Admin(live_node.url, admin.mint_token("everywhere")["token"]) as worker:
        worker.set_properties(topic, {"checked": "true"})
        with pytest.raises(Forbidden):
            worker.create_topic(f"{topic}-other")
    with Admin(live_node.url, admin.mint_token("sender")["token"]) as sender, pytest.raises(Forbidden):
        sender.set_properties(topic, {})


@pytest.mark.parametrize(("is_kept", "reason"), [(False, "broken"), (True, "Kept as a dead letter")])
async def test_failed_last_attempt_has_one_letter_even_if_an_operator_was_first(
    live_node, admin, topic, is_kept, reason
):
    admin.publish_messages(topic, [{"value": "job"}])
    async with member(live_node, topic, "a", max_deliveries=1) as consumer:
        target = str(consumer.dead_letter_topic)
        (message,) = await take(consumer, 1)
        if is_kept:
            admin.dead_letter_queue_jobs(
                topic, "tasks", all=True, include_running=True, dead_letter_topic=target
            )
        consumer.negative_acknowledge(message, reason="broken")

    (letter,) = admin.browse_messages(target)["messages"]
    assert letter["properties"]["failure-reason"].startswith(reason)


async def wait_until_drained(admin: Admin, topic: str, subscription: str) -> None:
    await eventually(lambda: not admin.get_subscription(topic, subscription)["msgBacklog"])


def is_forbidden(admin: Admin, topic: str) -> bool:
    try:
        admin.publish_messages(topic, [{"value": "x"}])
    except Forbidden:
        return True
    return False


class ForbiddenPublisher(DeadLetterPublisher):
    """A publisher whose first connection attempt is denied and not retried."""

    opened = 0

    async def _open(self) -> AsyncProducer:
        self.opened += 1
        self.stop_retrying()
        await asyncio.sleep(0)  # let the other callers queue up
        raise Forbidden(role="reader", permission="produce")


async def test_concurrent_dead_letters_share_one_connection_attempt() -> None:
    source = TopicName("public", "default", "source")
    letters = ForbiddenPublisher("http://node", "token", None, source=source, subscription="s")
    message = QueueMessage(
        source, None, b"", MessageId(0, 0, 0), 0, 0, {}, NO_ATTRIBUTES, deliveries=2, incarnation=0
    )
    stored = await asyncio.gather(*(letters.publish(message, 1) for _ in range(50)))
    assert (set(stored), letters.opened) == ({False}, 1)


def test_overlong_dead_letter_topic_name_is_rejected() -> None:
    with pytest.raises(InvalidName):
        default_topic(TopicName("public", "default", "t" * 250), "tasks")
