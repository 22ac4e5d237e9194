"""A stopping node finishes the clean-up of its sessions, also when that is slow."""

import signal
import time

import psycopg
import pytest

from scalable.client import Admin, Producer, QueueConsumer
from tests.support.processes import ProcessFactory
from tests.support.waiting import TIMEOUT_SECONDS

pytestmark = pytest.mark.slow

DELAY_SECONDS = 3.5
"""Longer than the server waits for requests."""


def test_slow_shutdown_returns_claims_and_logs_no_error(
    processes: ProcessFactory, service_environment: dict[str, str]
) -> None:
    node = processes.node()
    with Admin(node.url, node.admin_token) as admin:
        admin.create_topic("jobs")
    with Producer(node.url, "jobs", node.admin_token) as producer:
        producer.send("key", "value")
    with (
        QueueConsumer(node.url, "jobs", "s", node.admin_token) as consumer,
        psycopg.connect(service_environment["DATABASE_URL"]) as database,
    ):
        consumer.receive(TIMEOUT_SECONDS)
        database.execute("SELECT FROM scalable_clientconnection, segment_cursor FOR UPDATE")
        node.process.send_signal(signal.SIGTERM)
        time.sleep(DELAY_SECONDS)
        database.commit()
        node.process.wait(TIMEOUT_SECONDS)
        assert not database.execute("SELECT FROM segment_pending WHERE session IS NOT NULL").fetchall()
        node.process.spawn()
