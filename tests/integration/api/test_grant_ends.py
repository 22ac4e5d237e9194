"""The end of a grant closes the connections that depend on it, without any request."""

from datetime import timedelta

import pulsar
import pytest

from scalable.client import Admin, QueueConsumer
from scalable.domain.errors import Forbidden, SubscriptionForbidden
from scalable.metadata.clock import database_now
from scalable.models import AuditEvent, TemporaryGrant
from scalable.pulsar.protocol import commands
from tests.support import classic
from tests.support.binary import RawClient
from tests.support.binary_producer import open_producer
from tests.support.topology import make_topic
from tests.support.waiting import TIMEOUT_SECONDS, wait_until


@pytest.mark.core
def test_end_closes_the_connections_of_both_protocols(live_node):
    make_topic("orders", segments=1)
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_subscription("public/default/orders", "for-admins", kind="QUEUE")
        admin.grant_on_namespace("public/default", "ada", ["consume"])
        admin.grant_on_namespace("public/default", "ada", ["admin"], ttl_seconds=3600)

        token = admin.mint_token("ada")["token"]
        with (
            RawClient(live_node.binary_url, "ada") as client,
            QueueConsumer(live_node.url, "public/default/orders", "for-admins", token) as consumer,
        ):
            open_producer(client, "persistent://public/default/orders")
            TemporaryGrant.objects.update(ends_at=database_now() + timedelta(seconds=1))

            client.expect(commands.CloseProducer)
            with pytest.raises(SubscriptionForbidden):
                consumer.receive(timeout_seconds=TIMEOUT_SECONDS)

        wait_until(AuditEvent.objects.filter(action="grant.end", actor="grant-end").exists)
        assert admin.get_namespace_permissions("public/default") == {"ada": ["consume"]}


@pytest.mark.nightly
def test_inspect_opens_only_masked_reads_and_ends_on_every_node(live_node, processes):
    topic = make_topic("orders", segments=1)
    nodes = live_node, processes.node(SCALABLE_PUBSUB_ENABLED="false")
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.publish_messages(topic.name, [{"key": "secret", "value": '{"id": 1, "name": "secret"}'}])
        admin.apply_changes([{"target": topic.name.path, "setting": "visibleFields", "new": ["value.id"]}])
        admin.grant_on_topic(topic.name, "support", ["inspect"], ttl_seconds=3600)
        admin.grant_on_topic(topic.name, "app", ["produce"], ttl_seconds=3600)
        token = admin.mint_token("support")["token"]

    with classic.connect(nodes[1], role="support") as client:
        name = classic.name_of(topic)
        with pytest.raises(pulsar.AuthorizationError):
            client.create_reader(name, pulsar.MessageId.earliest)
        for kind in (pulsar.ConsumerType.Exclusive, pulsar.ConsumerType.Shared):
            with pytest.raises(pulsar.AuthorizationError):
                client.subscribe(name, "s", kind)

    with (
        Admin(nodes[0].url, token) as first,
        Admin(nodes[1].url, token) as second,
        RawClient(nodes[1].binary_url, "app") as app,
    ):
        page = first.inspect_messages(topic.name)
        assert [message["value"] for message in page["messages"]] == ['{"id":1}']
        assert second.inspect_messages(topic.name)["messages"] == page["messages"]
        open_producer(app, classic.name_of(topic))

        TemporaryGrant.objects.update(ends_at=database_now() + timedelta(seconds=1))

        app.expect(commands.CloseProducer)
        for support in (first, second):
            wait_until(lambda support=support: is_tail_refused(support, topic, page["tailCursor"]))
        wait_until(lambda: not TemporaryGrant.objects.exists())
        assert AuditEvent.objects.filter(action="grant.end").count() == 2


def is_tail_refused(support, topic, cursor):
    try:
        support.inspect_messages(topic.name, cursor=cursor)
    except Forbidden:
        return True
    return False
