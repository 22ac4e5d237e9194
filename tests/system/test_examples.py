"""Run the Python programs in examples/ against a real node."""

import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import httpx
import pytest

from launch.ports import free_port
from scalable.client import JSON, Admin, Producer, QueueConsumer, StreamConsumer
from scalable.models import Assignment
from tests.support.paths import ROOT
from tests.support.processes import LiveNode
from tests.support.waiting import wait_until


@contextmanager
def example(node: LiveNode, name: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    environment = {**os.environ, "SCALABLE_URL": node.url, "SCALABLE_TOKEN": node.admin_token}
    argv = [sys.executable, str(ROOT / "examples" / name), *arguments]
    with subprocess.Popen(argv, env=environment, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.nightly
def test_order_goes_from_django_view_to_queue_worker(live_node: LiveNode) -> None:
    port, dead_letters = free_port(), "orders-shipping-DLQ"
    with (
        Admin(live_node.url, live_node.admin_token) as admin,
        example(live_node, "django_producer.py", "runserver", "--noreload", str(port)),
        httpx.Client(transport=httpx.HTTPTransport(retries=8), timeout=60) as http,
    ):
        url, order = f"http://127.0.0.1:{port}/orders", {"customer": "ada", "item": "lamp"}
        assert http.post(url, data=order).status_code == 503, "The topic does not exist yet."
        admin.create_topic("orders")
        admin.create_topic(dead_letters)
        assert http.post(url, data={}).status_code == 400
        assert http.post(url, data=order).json() == {"segment": 0, "offset": 0}
        admin.publish_messages("orders", [{"value": "not an order"}])
        with (
            example(live_node, "queue_worker.py") as worker,
            QueueConsumer(live_node.url, dead_letters, "inspect", live_node.admin_token) as inspector,
        ):
            letter = inspector.receive(timeout_seconds=60)
            assert letter.value == b"not an order"
            assert "JSON is malformed" in letter.properties["failure-reason"]
            worker.terminate()
            log = worker.communicate(timeout=60)[1]
        assert (worker.returncode, log.count("Shipped lamp to ada")) == (0, 1), log
        assert 0 not in [message["offset"] for message in admin.peek("orders", "shipping")]
        admin.delete_topic("orders", force=True)  # This stops the view's producer.
        assert http.post(url, data=order).status_code == 503
        admin.create_topic("orders")
        assert http.post(url, data=order).json() == {"segment": 0, "offset": 0}


def test_transfer_is_posted_and_acknowledged(live_node: LiveNode) -> None:
    url, token = live_node.url, live_node.admin_token
    with Admin(url, token) as admin:
        admin.create_topic("transfers")
        admin.create_topic("ledger")
        with (
            Producer(url, "transfers", token, serializer=JSON) as producer,
            StreamConsumer(url, "ledger", "audit", token, serializer=JSON) as auditor,
            example(live_node, "transfer_processor.py") as processor,
        ):
            producer.send("ada", {"from": "ada", "to": "bob", "cents": 500})
            postings = [auditor.receive(timeout_seconds=60) for _ in range(2)]
            processor.terminate()
            log = processor.communicate(timeout=60)[1]
        assert processor.returncode == 0, log
        assert {each.key: each.value for each in postings} == {"ada": -500, "bob": 500}
        assert not admin.peek("transfers", "posting")


@pytest.mark.nightly
@pytest.mark.usefixtures("celery_worker_process")
@pytest.mark.slow
def test_totals_stay_exact_while_keys_move(live_node: LiveNode, tmp_path: Path) -> None:
    url, token, path = live_node.url, live_node.admin_token, str(tmp_path / "totals.db")
    payments = [(f"account-{number % 50}", "1") for number in range(200)]

    def wait_until_stored() -> None:
        wait_until(lambda: not admin.peek("payments", "totals"))

    def wait_for_owners(count: int) -> None:
        owned = Assignment.objects.filter(subscription__name="totals").exclude(owner=None)
        wait_until(lambda: len(set(owned.values_list("owner"))) == count)

    with Admin(url, token) as admin:
        admin.create_topic("payments")
        admin.set_policy("payments", {"enabled": False})
        with Producer(url, "payments", token) as producer, example(live_node, "running_totals.py", path):
            wait_for_owners(1)
            producer.send_batch(payments)
            for change in "none", "split", "merge":
                with example(live_node, "running_totals.py", path) as second:
                    wait_for_owners(2)
                    producer.send_batch(payments)
                    if change == "split":
                        admin.split("payments", 0)
                    elif change == "merge":
                        admin.merge("payments", [1, 2])
                    producer.send_batch(payments)
                    wait_until_stored()
                    producer.send_batch(payments)
                    second.terminate()
                    log = second.communicate(timeout=60)[1]
                    assert second.returncode == 0, log
                producer.send_batch(payments)
            wait_until_stored()
    with closing(sqlite3.connect(path)) as database:
        assert database.execute("SELECT cents FROM totals").fetchall() == [(13 * 4,)] * 50
