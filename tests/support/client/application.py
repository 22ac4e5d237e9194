"""A short tour of the SDK for environments that have only the wheels. Its argument is a new topic."""

import os
import signal
import sys
import threading
from concurrent import futures
from queue import SimpleQueue

from scalable.client import JSON, Admin, MessageId, Producer, QueueConsumer, StreamConsumer
from tests.support.client.interrupts import WAIT_SECONDS, check_calls

MESSAGES = 20


def check_large_messages_across_a_split(admin: Admin, topic: str) -> None:
    values = [os.urandom(size_bytes) for size_bytes in (100, 8_200, 1_000_000)]
    with StreamConsumer(topic=topic, subscription="large") as consumer, Producer(topic=topic) as producer:
        for segment_id in (0, 1):
            for value in values:
                producer.send("key", value)
                message = consumer.receive(WAIT_SECONDS)
                assert message.value == value
                consumer.acknowledge(message)
            admin.split(topic, segment_id)
    assert len(admin.get_topic(topic)["segments"]) == 5


def check_futures(topic: str) -> None:
    """The producer's futures depend on private attributes of the standard library's."""
    called: SimpleQueue[futures.Future[MessageId]] = SimpleQueue()
    with Producer(topic=topic, serializer=JSON) as producer:
        assert producer.submit("key", 0).result(WAIT_SECONDS).offset == 0
        assert not futures.wait([producer.submit("key", 1)], WAIT_SECONDS).not_done
        receipts = [producer.submit("key", number) for number in range(2, MESSAGES)]
        receipts[-1].add_done_callback(called.put)
        assert set(futures.as_completed(receipts, WAIT_SECONDS)) == set(receipts)
        assert called.get(timeout=WAIT_SECONDS).exception() is None
    assert all(hasattr(receipts[0], name) for name in vars(futures.Future()))


def check_interrupts(admin: Admin, topic: str) -> None:
    for kind in (StreamConsumer, QueueConsumer):
        with kind(topic=topic, subscription=kind.__name__, serializer=JSON) as consumer:
            check_calls(consumer, MESSAGES)
            try:
                threading.Timer(0.1, os.kill, [os.getpid(), signal.SIGINT]).start()
                raise AssertionError(consumer.receive(WAIT_SECONDS))
            except KeyboardInterrupt:
                consumer.flush()
        assert admin.get_subscription(topic, kind.__name__)["msgBacklog"] == 0


def main(topic: str) -> None:
    with Admin() as admin:
        check_futures(topic)
        check_interrupts(admin, topic)
        admin.create_topic(f"{topic}-large")
        check_large_messages_across_a_split(admin, f"{topic}-large")


if __name__ == "__main__":
    main(sys.argv[1])
