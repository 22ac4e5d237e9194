"""Post each transfer to a ledger exactly once. Start any number with: python transfer_processor.py"""

import logging
import signal
import threading

from scalable.client import (
    JSON,
    Producer,
    StreamConsumer,
    TransactionAborted,
    TransactionClient,
    TransactionConflict,
    TransactionExpired,
    TransactionUnknown,
)

logger = logging.getLogger("processor")


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    # Finish the transaction before stopping, so that readers need not wait for its timeout.
    stopping = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stopping.set())

    with (
        TransactionClient() as client,
        StreamConsumer(topic="transfers", subscription="posting", serializer=JSON) as transfers,
        Producer(topic="ledger", serializer=JSON) as ledger,
    ):
        while not stopping.is_set():
            try:
                messages = transfers.receive_batch(100, timeout_seconds=1)
            except TimeoutError:
                continue
            try:
                with client.transaction(timeout_seconds=30, label="posting") as transaction:
                    # Acknowledge first, so that any abort makes the consumer receive the messages again.
                    transfers.acknowledge_batch(messages, transaction=transaction)
                    for message in messages:
                        transfer = message.value
                        ledger.submit(transfer["from"], -transfer["cents"], transaction=transaction)
                        ledger.submit(transfer["to"], transfer["cents"], transaction=transaction)
            except (TransactionAborted, TransactionConflict, TransactionExpired, TransactionUnknown) as error:
                logger.warning("Nothing was posted: %s", error)
            else:
                logger.info("Posted %d transfers", len(messages))


if __name__ == "__main__":
    main()
