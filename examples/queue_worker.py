"""A worker that ships orders. Start as many as you need with: python queue_worker.py"""

import json
import logging
import signal
import threading

from scalable.client import QueueConsumer

logger = logging.getLogger("worker")


def ship(order: dict[str, str]) -> None:
    """A message can be delivered more than once, so real work here must be safe to repeat."""
    logger.info("Shipped %s to %s", order["item"], order["customer"])


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    # Finish the current order before stopping, so that a deployment repeats no work.
    stopping = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stopping.set())

    # After two failed attempts, an order moves to the topic orders-shipping-DLQ.
    with QueueConsumer(topic="orders", subscription="shipping", max_deliveries=2) as worker:
        while not stopping.is_set():
            try:
                message = worker.receive(timeout_seconds=1)
            except TimeoutError:
                continue
            try:
                ship(json.loads(message.value))
            except Exception:
                logger.exception("Attempt %d failed", message.deliveries)
                worker.negative_acknowledge(message)
            else:
                worker.acknowledge(message)


if __name__ == "__main__":
    main()
