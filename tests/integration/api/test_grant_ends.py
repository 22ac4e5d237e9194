"""The end of a grant closes the connections that depend on it, without any request."""

from datetime import timedelta

import pytest

from scalable.client import Admin, QueueConsumer
from scalable.domain.errors import SubscriptionForbidden
from scalable.metadata.clock import database_now
from scalable.models import AuditEvent, TemporaryGrant
from scalable.pulsar.protocol import commands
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
            RawClient(live_node.binary_url, "ada") as pulsar,
            QueueConsumer(live_node.url, "public/default/orders", "for-admins", token) as consumer,
        ):
            open_producer(pulsar, "persistent://public/default/orders")
            TemporaryGrant.objects.update(ends_at=database_now() + timedelta(seconds=1))

            pulsar.expect(commands.CloseProducer)
            with pytest.raises(SubscriptionForbidden):
                consumer.receive(timeout_seconds=TIMEOUT_SECONDS)

        wait_until(AuditEvent.objects.filter(action="grant.end", actor="grant-end").exists)
        assert admin.get_namespace_permissions("public/default") == {"ada": ["consume"]}
