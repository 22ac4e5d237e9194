"""Feed a queue consumer's receive queue with frames."""

from scalable.client.consumer.base import Membership
from scalable.client.consumer.queue.isolation import mark_batches
from scalable.client.consumer.queue.receive_queue import QueueReceiveQueue
from scalable.client.consumer.queue.segment import QueueMessage
from scalable.domain.names import TopicName
from scalable.wire.frames import DeliveredRange, Frame, QueueDelivery
from scalable.wire.records.batch import Record, encode_batch

TOPIC = TopicName("public", "default", "t")
LEASE_SECONDS = 40.0


def make_queue(
    *segment_ids: int, max_deliveries: int | None = None, topic: TopicName = TOPIC, subscription_id: int = 5
) -> QueueReceiveQueue:
    receive_queue = QueueReceiveQueue(
        Membership("c", topic, "s", 1, subscription_id), max_deliveries=max_deliveries
    )
    receive_queue.lease_seconds = LEASE_SECONDS
    receive_queue.set_segments(segment_ids)
    receive_queue.on_welcome(0, drained=set())
    return receive_queue


def delivery(
    *ranges: tuple[int, ...], base: int = 0, segment_id: int = 0, incarnation: int = 1
) -> QueueDelivery:
    records = [Record("k", str(base + index).encode(), sequence=base + index) for index in range(10)]
    batch = encode_batch(records, published_at_ms=7)
    delivered = tuple(DeliveredRange(*each) for each in ranges)
    return QueueDelivery(segment_id, incarnation, base, delivered, batch)


def take_batch(receive_queue: QueueReceiveQueue, limit: int, now: float = 0.0) -> list[QueueMessage]:
    receive_queue.isolation.start_batch()
    messages = receive_queue.peek(now, limit)
    mark_batches(receive_queue.take(messages, now), limit)
    return messages


def take_one(receive_queue: QueueReceiveQueue, now: float) -> QueueMessage | None:
    return next(iter(take_batch(receive_queue, 1, now)), None)


def take(receive_queue: QueueReceiveQueue, now: float = 0.0) -> list[QueueMessage]:
    taken = []
    while (message := take_one(receive_queue, now)) is not None:
        taken.append(message)
    return taken


def offsets(messages: list[QueueMessage]) -> list[int]:
    return [message.message_id.offset for message in messages]


def outcomes(receive_queue: QueueReceiveQueue, segment_id: int = 0) -> list[Frame]:
    return list(receive_queue.take_outcomes(receive_queue.segments[segment_id]))
