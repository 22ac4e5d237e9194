"""A whole installation follows failovers behind one address that moves late, as managed services do it."""

import itertools
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import psycopg
import pytest

from launch.processes.logs import DATABASE_OUTAGE, VALKEY_OUTAGE
from launch.processes.process import ProcessSpec
from scalable.client import Admin, Producer, StreamConsumer
from scalable.node import pubsub
from tests.support.paths import ROOT
from tests.support.processes import LiveNode, ProcessFactory, Sandbox
from tests.support.valkey_pair import running_valkey_pair
from tests.support.waiting import TIMEOUT_SECONDS, wait_until
from tools.delaying_proxy import DelayingProxy
from tools.standby import DatabasePair

TOPIC = "public/default/orders"
LAG_SECONDS = 25
"""How long an address leads to the former primary. The delays between retries grow meanwhile."""
RECOVERY_SECONDS = 30
PROCESS_NAMES = {"node", "worker", "beat", "replicator", "outbox_relay"}
_CONNECTED = "SELECT DISTINCT application_name FROM pg_stat_activity"


@contextmanager
def traffic(node: LiveNode) -> Iterator[list[int]]:
    """Publish rising numbers, and list the confirmed ones. At the end, each must have arrived, in order."""
    confirmed: list[int] = []
    received: list[int] = []
    stopping = threading.Event()

    def produce() -> None:
        try:
            with Producer(
                node.url, TOPIC, node.admin_token, send_timeout_seconds=TIMEOUT_SECONDS
            ) as producer:
                for number in itertools.count():
                    if stopping.wait(0.05):
                        producer.send("key", b"end")
                        return
                    producer.send("key", b"%d" % number)
                    confirmed.append(number)
        finally:
            stopping.set()

    def consume(consumer: StreamConsumer[bytes]) -> None:
        while (message := consumer.receive(TIMEOUT_SECONDS)).value != b"end":
            received.append(int(message.value))
            consumer.acknowledge(message)

    with StreamConsumer(node.url, TOPIC, "check", node.admin_token) as consumer, ThreadPoolExecutor() as pool:
        clients = pool.submit(produce), pool.submit(consume, consumer)
        try:
            yield confirmed
        finally:
            stopping.set()
        for client in clients:
            client.result()

    assert received == confirmed


def start_outbox(processes: ProcessFactory, node: LiveNode, database_url: str) -> Callable[[], None]:
    """Start the relay of an application with a pool. Return a function that publishes one message."""
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute("CREATE DATABASE shop")
    application = (sys.executable, "-m", "tests.support.outbox_app")
    variables = {
        "APP_DATABASE_URL": urlsplit(database_url)._replace(path="/shop").geturl(),
        "SCALABLE_URL": node.url,
        "SCALABLE_TOKEN": node.admin_token,
    }

    def manage(*arguments: str) -> None:
        subprocess.run([*application, *arguments], cwd=ROOT, env=os.environ | variables, check=True)

    manage("migrate", "-v0")
    environment = variables | {"APP_POOL_SIZE": "8"}
    processes.run(ProcessSpec(name="relay", argv=(*application, "outbox_relay"), environment=environment))

    script = (
        "from django.db import transaction; from scalable import outbox\n"
        "with transaction.atomic(): outbox.publish('invoices', 'key', 'value')"
    )
    return partial(manage, "shell", "-v0", "-c", script)


def guess_password(node: LiveNode, username: str, times: int) -> list[int]:
    with httpx.Client(base_url=node.url, timeout=TIMEOUT_SECONDS) as browser:
        browser.get("/login")
        form = {"username": username, "password": "x", "csrfmiddlewaretoken": browser.cookies["csrftoken"]}
        return [browser.post("/login", data=form).status_code for _ in range(times)]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.expected_errors(
    DATABASE_OUTAGE, VALKEY_OUTAGE, "read only replica", "UNBLOCKED", "Frequent restarts"
)
def test_every_process_follows_the_address(sandbox: Sandbox, tmp_path: Path) -> None:
    with ExitStack() as stack:
        database = stack.enter_context(DatabasePair(sandbox))
        database.add_standby()
        address = stack.enter_context(DelayingProxy(database.primary_address))
        database_url = database.url_through(address.port)
        valkey = stack.enter_context(running_valkey_pair(sandbox, tmp_path))

        environment = {"DATABASE_URL": database_url, "REDIS_URL": valkey.url}
        processes = ProcessFactory(sandbox, sandbox.environment() | environment)
        stack.callback(processes.stop)
        processes.worker(PGAPPNAME="worker")
        processes.beat(PGAPPNAME="beat")
        processes.replicator(PGAPPNAME="replicator")
        node = processes.node(PGAPPNAME="node")

        admin = stack.enter_context(Admin(node.url, node.admin_token, retry_timeout_seconds=TIMEOUT_SECONDS))
        admin.create_topic(TOPIC)
        admin.create_topic("invoices")
        invoices = stack.enter_context(StreamConsumer(node.url, "invoices", "check", node.admin_token))
        publish_invoice = start_outbox(processes, node, database_url)
        confirmed = stack.enter_context(traffic(node))

        def list_connected() -> set[str]:
            with psycopg.connect(database_url) as connection:
                return {name for (name,) in connection.execute(_CONNECTED)}

        def read_status(*kinds: str) -> set[str]:
            return {each["status"] for each in admin.get_health()["components"] if each["kind"] in kinds}

        def count_periodic_runs() -> int:
            return sum(schedule["runs"] for schedule in admin.list_schedules())

        def expect_recovery(*, segment_id: int) -> None:
            started_at = time.monotonic()
            confirmed_count = len(confirmed)
            publish_invoice()
            invoices.acknowledge(invoices.receive(TIMEOUT_SECONDS))
            wait_until(lambda: len(confirmed) > confirmed_count, "a confirmed message")
            wait_until(lambda: list_connected() >= PROCESS_NAMES, "a connection of each process")
            wait_until(lambda: httpx.get(f"{node.url}/readyz").text == "ready\ndatabase: ok\npubsub: ok\n")

            run_count = count_periodic_runs()
            admin.split(TOPIC, segment_id)
            wait_until(lambda: count_periodic_runs() > run_count, "a periodic task")
            wait_until(lambda: read_status("postgres", "valkey", "node", "worker", "beat") == {"healthy"})
            assert time.monotonic() - started_at < RECOVERY_SECONDS

        expect_recovery(segment_id=0)

        database.stop_primary()
        database.promote()
        database.add_standby()  # It has the port of the former primary.
        time.sleep(LAG_SECONDS)
        assert httpx.get(f"{node.url}/readyz").status_code == 503
        address.target = database.primary_address
        expect_recovery(segment_id=1)

        # This time the former primary ends no connection, and receives no further changes.
        database.make_primary_read_only()
        database.promote()
        wait_until(lambda: read_status("postgres") == {"failing"})
        time.sleep(LAG_SECONDS)
        address.target = database.primary_address
        expect_recovery(segment_id=3)

        assert guess_password(node, "ada", 4) == [200] * 4
        valkey.swap_roles()
        assert guess_password(node, "ada", 7) == [200] * 6 + [429]
        time.sleep(LAG_SECONDS)
        assert read_status("valkey") == {"failing"}
        valkey.move_address()
        expect_recovery(segment_id=2)

        assert guess_password(node, "bob", 11) == [200] * 10 + [429]
        assert valkey.new.keys("scalable:login*")
        assert pubsub.channel().encode() in valkey.new.pubsub_channels()
        assert not valkey.old.pubsub_channels()
        assert not valkey.old.pubsub_numpat()
        assert [process.returncode for process in processes.processes] == [None] * len(PROCESS_NAMES)
