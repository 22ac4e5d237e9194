import time

import pytest
from django.db import transaction
from shop.events import SERIALIZER, OrderPlaced
from shop.models import Order
from shop.shipping import make_worker

from scalable import outbox
from scalable.client import QueueConsumer, StreamConsumer

TIMEOUT_SECONDS = 60


@pytest.fixture(autouse=True)
def topics(scalable_namespace, monkeypatch):
    """Create the topics, and give the application only the permissions that it has in production."""
    scalable_namespace.admin.create_topic("orders")
    scalable_namespace.admin.create_topic("orders-shipping-DLQ")
    monkeypatch.setenv("SCALABLE_TOKEN", scalable_namespace.mint_token("produce", "consume"))


@pytest.mark.django_db
def test_order_is_published(client):
    order = client.post("/orders", {"customer": "ada", "item": "lamp"}).json()

    assert outbox.drain() == 1
    with StreamConsumer(topic="orders", subscription="test", serializer=SERIALIZER) as consumer:
        message = consumer.receive(TIMEOUT_SECONDS)
    assert (message.key, message.value) == ("ada", OrderPlaced(order["id"], "lamp"))


@pytest.mark.django_db
def test_rolled_back_order_is_not_published(client):
    with transaction.atomic():
        client.post("/orders", {"customer": "ada", "item": "lamp"})
        transaction.set_rollback(True)

    assert outbox.drain() == 0


@pytest.mark.django_db(transaction=True)  # The worker's threads see only committed rows.
def test_worker_ships_the_order(client):
    client.post("/orders", {"customer": "ada", "item": "lamp"})
    outbox.drain()

    deadline = time.monotonic() + TIMEOUT_SECONDS
    with make_worker():
        while not Order.objects.get().is_shipped:
            assert time.monotonic() < deadline
            time.sleep(0.05)


@pytest.mark.django_db(transaction=True)
def test_order_that_cannot_be_shipped_becomes_a_dead_letter(client):
    client.post("/orders", {"customer": "ada", "item": "piano"})
    outbox.drain()

    with make_worker(), QueueConsumer(topic="orders-shipping-DLQ", subscription="test") as dead_letters:
        assert "No carrier takes a piano." in dead_letters.receive(TIMEOUT_SECONDS).properties.values()
    assert not Order.objects.get().is_shipped
