"""A Django application that uses the blocking SDK, for Gunicorn and Celery. It connects when imported."""

import os
from collections.abc import Callable

import django
from celery import Celery
from django.conf import settings
from django.db import connections

from scalable.client import (
    Admin,
    AsyncQueueConsumer,
    Producer,
    QueueConsumer,
    StreamConsumer,
    TransactionClient,
    Worker,
)
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()


def query() -> None:
    """Django refuses this if it sees a running event loop."""
    connections.create_connection("default").cursor().execute("SELECT 1")


def read_token() -> str:
    query()
    return os.environ["SCALABLE_TOKEN"]


admin, transactions = Admin(), TransactionClient()
events: Producer[bytes | str] = Producer(topic="events", token=read_token)
celery = Celery(broker=os.environ["APP_BROKER_URL"])


def wait() -> None:
    """Block until `wake` has run."""
    with StreamConsumer(topic="signals", subscription="stream") as consumer:
        events.send("key", "waiting")
        query()
        consumer.acknowledge(consumer.receive(TIMEOUT_SECONDS))
    with QueueConsumer(topic="signals", subscription="queue") as jobs:
        jobs.acknowledge(jobs.receive(TIMEOUT_SECONDS))
    handled: list[object] = []

    def handle(result: object) -> None:
        query()
        handled.append(result)

    with Worker(AsyncQueueConsumer(topic="signals", subscription="worker"), handle):
        events.submit("key", "woken").add_done_callback(handle)
        wait_until(lambda: len(handled) == 2)
    events.submit("key", "finished").result()


def wake() -> None:
    admin.get_stats("signals")
    with Producer(topic="signals") as producer, transactions.transaction() as transaction:
        producer.send("key", "wake", transaction=transaction)
        query()


@celery.task(name="run")
def run(action: str) -> None:
    {"wait": wait, "wake": wake}[action]()


def application(environ: dict[str, str], start_response: Callable[..., object]) -> list[bytes]:
    run(environ["PATH_INFO"].strip("/"))
    start_response("204 No Content", [])
    return []
