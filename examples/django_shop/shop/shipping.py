from scalable.client import AsyncQueueConsumer, QueueMessage, Reject, Worker
from shop.events import SERIALIZER, TOPIC, OrderPlaced
from shop.models import Order

TOO_HEAVY = {"piano"}


def ship(message: QueueMessage[OrderPlaced]) -> None:
    """Returning acknowledges the message. It can arrive again after a crash, so repeating must be safe."""
    if message.value.item in TOO_HEAVY:
        raise Reject(f"No carrier takes a {message.value.item}.", delay_seconds=1)
    Order.objects.filter(id=message.value.order_id).update(is_shipped=True)


def make_worker() -> Worker:
    consumer = AsyncQueueConsumer(
        topic=TOPIC, subscription="shipping", serializer=SERIALIZER, max_deliveries=2
    )
    return Worker(consumer, ship, concurrency=4)
