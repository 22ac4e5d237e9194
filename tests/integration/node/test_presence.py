"""Every node reports the producers and queue consumers of the whole cluster."""

import asyncio
from datetime import UTC, datetime

import pytest
from asgiref.sync import async_to_sync, sync_to_async

from scalable.client import Admin, Producer, QueueConsumer
from scalable.metadata import controller, presence
from scalable.models import ClientConnection, Node
from scalable.node.connections import PresenceTracker
from tests.support.processes import LiveNode
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services.consumer_group import new_node
from tests.support.waiting import eventually


@pytest.mark.nightly
def test_stats_list_the_clients_of_another_node(live_node: LiveNode) -> None:
    url, token, rest = live_node.url, live_node.admin_token, Rest()
    with Admin(url, token) as admin:
        admin.create_topic("jobs")
        with Producer(url, "jobs", token, name="gone") as gone:
            gone.send("key", "value")
        asyncio.run(eventually(lambda: not admin.get_stats("jobs")["connectedProducers"]))

        web = Producer(url, "jobs", token, name="web")
        with web, QueueConsumer(url, "jobs", "s", token, name="worker"):
            web.send("key", "value")
            gone_state, web_state = rest.json(f"{NAMESPACE}/jobs/producers")["producers"]
            assert gone_state["producerName"] == "gone"
            assert rest.json(f"{NAMESPACE}/jobs/producers?connected=true&limit=1")["producers"] == [web_state]

            stats = rest.json(f"{NAMESPACE}/jobs/stats")
            assert [each["producerName"] for each in stats["connectedProducers"]] == ["web"]
            (consumer,) = stats["subscriptions"]["s"]["consumers"]
            assert (consumer["consumerName"], consumer["connected"]) == ("worker", True)
            assert rest.json(f"{NAMESPACE}/jobs/subscriptions/s")["consumers"] == [consumer]
        asyncio.run(eventually(lambda: not admin.get_stats("jobs")["connectedProducers"]))


@pytest.mark.django_db
def test_rows_are_repaired_and_end_with_their_node() -> None:
    tracker = PresenceTracker(
        new_node(), lambda function, *args, **kwargs: sync_to_async(function)(*args, **kwargs)
    )
    async_to_sync(tracker.add)("closed", name="web", incarnation=1)
    backup = list(ClientConnection.objects.all())
    async_to_sync(tracker.remove)("closed")
    for socket in range(2):
        async_to_sync(tracker.add)(socket, name="worker", incarnation=1, subscription_id=7)
    ClientConnection.objects.all().delete()
    ClientConnection.objects.bulk_create(backup)
    assert presence.count_clients(1) == (1, 0)

    async_to_sync(tracker.reconcile)()
    assert presence.count_clients(1) == (0, 1)

    Node.objects.update(heartbeat_at=datetime(2000, 1, 1, tzinfo=UTC))
    assert presence.count_clients(1) == (0, 0)
    controller.delete_node(Node.objects.get().pk)
    assert not ClientConnection.objects.exists()
