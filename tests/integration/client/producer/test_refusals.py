"""What a producer does after the topic has refused messages for now."""

import logging
from contextlib import suppress

import pytest

from scalable.client import (
    AsyncProducer,
    MessageTooLarge,
    OutgoingMessage,
    Producer,
    SequenceSkipped,
    TransactionClient,
    WritesPaused,
)
from tests.support.client.topic_reader import stored_records

pytestmark = pytest.mark.core


@pytest.fixture
def producer(live_node, topic):
    with Producer(live_node.url, topic, live_node.admin_token, name="till") as client:
        yield client


def refuse(admin, topic, producer, *sequences):
    admin.pause_writes(topic)
    with pytest.raises(WritesPaused):
        producer.send_batch([OutgoingMessage("key", "refused", sequence=number) for number in sequences])
    admin.resume_writes(topic)


def test_no_id_passes_a_refused_one_until_that_is_sent_or_given_up(admin, topic, producer):
    refuse(admin, topic, producer, 1, 2, 3)
    assert not producer.send("key", "1", sequence=1).duplicate
    with pytest.raises(SequenceSkipped, match="refused sequence 2"):
        producer.send("key", "4", sequence=4)
    assert producer.refused_sequences == [2, 3, 4]

    producer.give_up(2)
    with pytest.raises(SequenceSkipped, match="refused sequence 4"):
        producer.send_batch([OutgoingMessage("key", "", sequence=number) for number in (3, 5)])
    producer.send_batch([OutgoingMessage("key", "", sequence=number) for number in (3, 4, 5, 6)])

    assert producer.refused_sequences == []
    assert [record.sequence for record in stored_records(admin, topic)] == [1, 3, 4, 5, 6]


def test_permanent_refusal_gives_the_id_up(admin, topic, producer):
    refuse(admin, topic, producer, 1, 2)
    oversized = bytes(6 * 1024 * 1024)

    with pytest.raises(MessageTooLarge):
        producer.send("key", oversized, sequence=1)
    with pytest.raises(MessageTooLarge):
        producer.send_batch([OutgoingMessage("key", oversized, sequence=2)])

    assert not producer.send("key", "3", sequence=3).duplicate


def test_no_id_passes_the_valid_messages_of_a_refused_batch(admin, topic, producer):
    values = {1: b"", 2: bytes(6 * 1024 * 1024), 3: b"", 4: b""}
    messages = {number: OutgoingMessage("key", value, sequence=number) for number, value in values.items()}

    with pytest.raises(MessageTooLarge):
        producer.send_batch([messages[1], messages[2], messages[3]])
    assert producer.refused_sequences == [1, 3]
    with pytest.raises(SequenceSkipped, match="refused sequence 1"):
        producer.send_batch([messages[4]])

    producer.send_batch([messages[1], messages[3], messages[4]])
    assert [record.sequence for record in stored_records(admin, topic)] == [1, 3, 4]


@pytest.mark.parametrize("sequences", [(None, None), (1, 2)])
def test_refusal_that_aborted_a_transaction_does_not_fail_the_next(
    live_node, admin, topic, producer, sequences
):
    with TransactionClient(live_node.url, live_node.admin_token) as client:
        admin.pause_writes(topic)
        with pytest.raises(WritesPaused), client.transaction() as transaction:
            producer.submit("key", "refused", sequence=sequences[0], transaction=transaction)

        admin.resume_writes(topic)
        with client.transaction() as transaction:
            producer.submit("key", "stored", sequence=sequences[1], transaction=transaction)


def test_flush_raises_only_an_error_that_nobody_has_taken(admin, topic, producer):
    admin.pause_writes(topic)
    assert isinstance(producer.submit("key", "taken").exception(), WritesPaused)
    producer.flush()

    producer.submit("key", "ignored")
    with pytest.raises(WritesPaused):
        producer.flush()
    producer.flush()


async def test_awaited_error_does_not_fail_the_next_call(live_node, admin, topic):
    async with AsyncProducer(live_node.url, topic, live_node.admin_token) as producer:
        admin.pause_writes(topic)
        with pytest.raises(WritesPaused):
            await (await producer.submit_batch([("key", "refused")]))

        admin.resume_writes(topic)
        await producer.send("key", "stored")


def test_lasting_refusal_is_logged_once_by_all_producers(live_node, admin, caplog):
    topic = "refusal-is-logged-once"
    admin.create_topic(topic)
    admin.pause_writes(topic)

    for _ in range(2):
        with Producer(live_node.url, topic, live_node.admin_token) as producer:
            for _ in range(3):
                with suppress(WritesPaused):
                    producer.send("key", "refused")

    warnings = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert len([record for record in warnings if topic in record.getMessage()]) == 1
