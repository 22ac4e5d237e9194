"""A worker that ships orders. Start as many as you need with: python queue_worker.py"""

import logging
from dataclasses import dataclass

from scalable.client import AsyncQueueConsumer, QueueMessage, Serializer, Worker

logger = logging.getLogger("worker")


@dataclass
class Order:
    customer: str
    item: str


def ship(message: QueueMessage[Order]) -> None:
    """A message can be delivered more than once, so real work here must be safe to repeat."""
    logger.info("Shipped %s to %s", message.value.item, message.value.customer)


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    # After two failed attempts, an order moves to the topic orders-shipping-DLQ with the reason.
    consumer = AsyncQueueConsumer(
        topic="orders", subscription="shipping", serializer=Serializer.json(Order), max_deliveries=2
    )
    # On SIGTERM, the worker finishes the current orders, so that a deployment repeats no work.
    Worker(consumer, ship, concurrency=4).run()


if __name__ == "__main__":
    main()
