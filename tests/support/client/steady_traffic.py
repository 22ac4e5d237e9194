"""A program whose producers and consumers use one topic, and write to a journal what they send and receive.

It handles no errors: the first one ends the process. It imports only the SDK's stable interface, so that it
also runs with the last release. SIGUSR1 stops the producers, and SIGTERM stops everything.
`tests/support/upgrades.py` starts it and reads the journal.
"""

import argparse
import logging
import os
import signal
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

import scalable.client
from scalable.client import (
    AsyncStreamConsumer,
    CheckpointConsumer,
    Producer,
    QueueConsumer,
    StreamConsumer,
    TransactionClient,
    Worker,
)

KEYS = 8
SUBSCRIPTIONS = ("single", "shared", "worker", "group", "queue")
"""Each subscription's name is the name of the program, a hyphen and one of these."""
FAILING_SUBSCRIPTIONS = ("failing", "failing-elsewhere")
"""With --dead-letter-topic, these fail on each message of the program's first key, until it is redriven.

The first one has the default dead-letter topic.
"""


def list_keys(name: str) -> list[str]:
    """Return the keys that a program writes. Transactions write the last one."""
    return [*(f"{name}-{number}" for number in range(KEYS)), f"{name}-transacted"]


class Traffic:
    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._journal = os.open(options.journal, os.O_WRONLY | os.O_APPEND)
        self._producers_stopping = threading.Event()
        self._consumers_stopping = threading.Event()

    def run(self) -> None:
        self._write("sdk", scalable.client.__file__)
        ordered_consumer = AsyncStreamConsumer(**self._subscribe("worker"))
        worker = Worker(ordered_consumer, partial(self._record, "worker"), concurrency=4)

        worker_thread = _start(worker.run)
        producers = [_start(self._produce), _start(self._transact)]
        consumers = [
            _start(self._consume, StreamConsumer, "single"),
            _start(self._consume, StreamConsumer, "shared"),
            _start(self._consume, StreamConsumer, "shared"),
            _start(self._consume, QueueConsumer, "queue"),
            _start(self._read_in_group),
            _start(self._read_in_group),
        ]
        if custom_topic := self._options.dead_letter_topic:
            for subscription, topic in zip(FAILING_SUBSCRIPTIONS, (None, custom_topic), strict=True):
                consumers.append(_start(self._fail, subscription, topic))

        for thread in producers:
            thread.join()
        self._write("finished", "producers")

        for thread in consumers:
            thread.join()
        worker.stop()
        worker_thread.join()

    def stop_producers(self) -> None:
        self._producers_stopping.set()

    def stop(self) -> None:
        self._producers_stopping.set()
        self._consumers_stopping.set()

    def _produce(self) -> None:
        keys = list_keys(self._options.name)[:-1]
        with Producer(self._options.urls, self._options.topic) as producer:
            for number in self._count():
                receipts = [producer.submit(key, str(number)) for key in keys]
                for key, receipt in zip(keys, receipts, strict=True):
                    receipt.result()
                    self._write("sent", f"{key} {number}")

    def _transact(self) -> None:
        key = list_keys(self._options.name)[-1]
        urls = self._options.urls
        with TransactionClient(urls) as client, Producer(urls, self._options.topic) as producer:
            for number in self._count():
                with client.transaction(timeout_seconds=120) as transaction:
                    producer.submit(key, str(number), transaction=transaction)
                self._write("sent", f"{key} {number}")

    def _count(self) -> Iterator[int]:
        for number in count():
            if self._producers_stopping.wait(self._options.interval_seconds):
                return
            yield number

    def _consume(self, consumer_class: Callable[..., Any], subscription: str) -> None:
        with consumer_class(**self._subscribe(subscription)) as consumer:
            for message in self._receive(consumer.receive):
                self._record(subscription, message)
                consumer.acknowledge(message)

    def _read_in_group(self) -> None:
        options = self._options
        with CheckpointConsumer(options.urls, options.topic, group=f"{options.name}-group") as consumer:
            for batch in self._receive(consumer.receive_batch):
                for message in batch:
                    self._record("group", message)
                consumer.commit(consumer.checkpoint())

    def _fail(self, subscription: str, dead_letter_topic: str | None) -> None:
        failing_key = list_keys(self._options.name)[0]
        arguments = self._subscribe(subscription)
        with QueueConsumer(**arguments, max_deliveries=1, dead_letter_topic=dead_letter_topic) as consumer:
            for message in self._receive(consumer.receive):
                if message.key == failing_key and "redrive-of" not in message.properties:
                    consumer.negative_acknowledge(message, reason="Out of stock")
                else:
                    self._record(subscription, message)
                    consumer.acknowledge(message)

    def _receive(self, receive: Callable[..., Any]) -> Iterator[Any]:
        while not self._consumers_stopping.is_set():
            with suppress(TimeoutError):
                yield receive(timeout_seconds=0.2)

    def _subscribe(self, subscription: str) -> dict[str, Any]:
        options = self._options
        return {"url": options.urls, "topic": options.topic, "subscription": f"{options.name}-{subscription}"}

    def _record(self, subscription: str, message: Any) -> None:
        self._write(subscription, f"{message.key} {int(message.value)}")

    def _write(self, event: str, details: str) -> None:
        os.write(self._journal, f"{event} {details}\n".encode())


def _start(work: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=work, args=arguments)
    thread.start()
    return thread


def _exit_with_error(failure: threading.ExceptHookArgs) -> None:
    traceback.print_exception(failure.exc_value)
    os._exit(1)


def main() -> None:
    parser = argparse.ArgumentParser()
    for argument in ("name", "topic", "journal"):
        parser.add_argument(argument)
    parser.add_argument("interval_seconds", type=float)
    parser.add_argument("urls", nargs="+")
    parser.add_argument("--dead-letter-topic")

    logging.basicConfig(format="%(levelname)s %(name)s: %(message)s")
    threading.excepthook = _exit_with_error

    traffic = Traffic(parser.parse_args())
    signal.signal(signal.SIGUSR1, lambda *_: traffic.stop_producers())
    signal.signal(signal.SIGTERM, lambda *_: traffic.stop())
    traffic.run()


if __name__ == "__main__":
    main()
