"""A producer or consumer process of the soak test that uses Apache's `pulsar-client`."""

import argparse
import logging
import random
import signal
import threading
import time
from collections import Counter
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pulsar

from tools.soak.journal import EntryKind, Journal
from tools.soak.plan import KEYS_PER_PRODUCER, TOPIC, Role

PERSISTENT_TOPIC = f"persistent://{TOPIC.path}"
RECEIVE_TIMEOUT_MS = 200
CUMULATIVE_ACK_MESSAGES = 25
CONSUMER_TYPES = {
    Role.EXCLUSIVE: pulsar.ConsumerType.Exclusive,
    Role.FAILOVER: pulsar.ConsumerType.Failover,
    Role.SHARED: pulsar.ConsumerType.Shared,
    Role.KEY_SHARED: pulsar.ConsumerType.KeyShared,
}

stopping = threading.Event()


def produce(client: Any, options: argparse.Namespace, journal: Journal) -> None:
    """Publish numbered messages until stopped. A batch has many keys, so it spans segments."""

    def on_receipt(key: str, number: int, result: Any, message_id: object) -> None:
        if result == pulsar.Result.Ok:
            journal.record_sent(key, number)
        else:
            journal.write(EntryKind.VIOLATION, f"{key}: {number} failed with {result}")

    producer = retry(
        client.create_producer,
        PERSISTENT_TOPIC,
        send_timeout_millis=0,
        block_if_queue_full=True,
        batching_enabled=options.role is Role.BATCHING_PRODUCER,
        batching_max_publish_delay_ms=200,
    )
    numbers: Counter[str] = Counter()
    while not stopping.wait(1 / options.rate):
        key = f"{options.name}-{random.randrange(KEYS_PER_PRODUCER)}"
        value = f"{key}:{numbers[key]}".encode()
        producer.send_async(value, partial(on_receipt, key, numbers[key]), partition_key=key)
        numbers[key] += 1
    producer.flush()


def consume(client: Any, options: argparse.Namespace, journal: Journal) -> None:
    """An Exclusive consumer acknowledges cumulatively, which makes the client drop all lower ids."""
    consumer = retry(
        client.subscribe,
        PERSISTENT_TOPIC,
        options.role.value,
        CONSUMER_TYPES[options.role],
        consumer_name=options.name,
    )
    received = count(1)
    while not stopping.is_set():
        with suppress(pulsar.Timeout):
            message = consumer.receive(RECEIVE_TIMEOUT_MS)
            key, _, number = message.data().decode().rpartition(":")
            journal.write(EntryKind.RECEIVED, [key, int(number)])
            if options.role is Role.KEY_SHARED:
                time.sleep(1 / options.rate)
            if options.role is not Role.EXCLUSIVE:
                consumer.acknowledge(message)
            elif next(received) % CUMULATIVE_ACK_MESSAGES == 0:
                consumer.acknowledge_cumulative(message)


def retry(create: Any, *arguments: object, **options: object) -> Any:
    """Create a producer or consumer. The client itself retries only once that has succeeded."""
    while not stopping.is_set():
        try:
            return create(*arguments, **options)
        except pulsar.PulsarException as error:
            logging.getLogger(__name__).info("Retrying after %r", error)
            stopping.wait(0.5)
    raise SystemExit


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.soak.classic_client")
    parser.add_argument("role", type=Role)
    parser.add_argument("name")
    parser.add_argument("url")
    parser.add_argument("token_file", type=Path)
    parser.add_argument("journal", type=Path)
    parser.add_argument("rate", type=float)
    options = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(levelname)s %(name)s: %(message)s")
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    # The library logs an error for every lost connection, so its log is kept apart from the checked ones.
    logger = pulsar.FileLogger(pulsar.LoggerLevel.Info, str(options.journal.with_suffix(".txt")))
    token = pulsar.AuthenticationToken(options.token_file.read_text().strip())
    client = pulsar.Client(options.url, token, logger=logger)
    run = consume if options.role in CONSUMER_TYPES else produce
    run(client, options, Journal(options.journal))
    client.shutdown()


if __name__ == "__main__":
    main()
