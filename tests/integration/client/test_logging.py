"""What the SDK logs, and log handlers that publish."""

import logging
import os
import subprocess
import sys

import pytest

from scalable.client import Admin, Producer, StreamConsumer
from tests.support.client.topic_reader import stored_records
from tests.support.processes import LiveNode
from tests.support.waiting import TIMEOUT_SECONDS


def test_debug_log_has_no_handshakes_or_frames(
    live_node: LiveNode, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.DEBUG), caplog.at_level(logging.DEBUG, "websockets.client"):
        with Producer(live_node.url, topic, live_node.admin_token) as producer:
            producer.send("key", "value")
        with StreamConsumer(live_node.url, topic, "s", live_node.admin_token) as consumer:
            consumer.receive(TIMEOUT_SECONDS)

    assert live_node.admin_token not in caplog.text
    assert "BINARY" not in caplog.text


PRELUDE = """
import logging, logging.config, os, sys, threading
from scalable.client import Producer, Serializer

def connect(**options):
    return Producer(topic=sys.argv[1], **options)

class Eager(logging.Handler):
    def __init__(self):
        super().__init__()
        self.producer = connect()

    def emit(self, record):
        self.producer.send(record.name, record.getMessage())

    def close(self):
        self.producer.close()
        super().close()

class Lazy(logging.Handler):
    producer = None

    def emit(self, record):
        self.producer = self.producer or connect(serializer=Serializer.avro('"string"'))
        self.producer.send(record.name, record.getMessage())

def configure(handler):
    root = {"level": "DEBUG", "handlers": ["topic"]}
    handlers = {"topic": {"()": handler}}
    logging.config.dictConfig(dict(version=1, disable_existing_loggers=False, handlers=handlers, root=root))

def log():
    logging.getLogger("shop").debug("hello")

def log_in_thread():
    thread = threading.Thread(target=log)
    thread.start()
    thread.join()
"""
PROGRAMS = {
    "configured twice": "configure(Eager); configure(Eager); log()",
    "first used with a schema": "configure(Lazy); log()",
    "first used in a thread": "configure(Lazy); log_in_thread()",
    "in a thread of a child": "configure(Eager); os.wait() if os.fork() else log_in_thread()",
}


@pytest.mark.sweep(rest="nightly")
@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS)
def test_handler_publishes_all_levels(live_node: LiveNode, admin: Admin, topic: str, program: str) -> None:
    result = subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PRELUDE + PROGRAMS[program], topic],
        env={**os.environ, "SCALABLE_URL": live_node.url, "SCALABLE_TOKEN": live_node.admin_token},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_SECONDS,
        check=False,
    )

    assert (result.returncode, result.stderr) == (0, "")
    assert [record.key for record in stored_records(admin, topic)].count("shop") == 1
