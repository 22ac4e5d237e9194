"""An operator's disconnect outlasts the leader that had the consumer."""

import pytest

from scalable.domain.access import Subject
from scalable.domain.errors import ConsumerDisconnected
from scalable.metadata import subscriptions
from scalable.models import AuditEvent
from scalable.services.controller import sessions
from scalable.services.controller.disconnections import disconnect
from scalable.services.controller.sessions import ConsumerSession
from tests.support.services.consumer_group import Group, elect_leader
from tests.support.topology import make_topic

pytestmark = pytest.mark.django_db(transaction=True)


def test_next_leader_tells_the_consumer_once() -> None:
    topic = make_topic(segments=1)
    group = Group(topic)
    subscription_id = group.subscription_id
    sessions.register_consumer(
        leader=group.leader, subscription_id=subscription_id, consumer="a", session_id="1"
    )
    (record,) = subscriptions.consumer_records(subscription_id)

    disconnect(
        name=topic.name,
        subscription="s",
        consumer="a",
        registered_at_ms=record.registered_at_ms,
        subject=Subject("admin", superuser=True),
    )
    sessions.remove_node(node_id=group.leader.node_id)
    leader = elect_leader(topic)

    returning = [ConsumerSession("a", "1", reconnecting=True)]
    (error,) = sessions.register_consumers(leader=leader, subscription_id=subscription_id, sessions=returning)
    assert isinstance(error, ConsumerDisconnected)
    assert subscriptions.consumers(subscription_id) == []

    assert sessions.register_consumers(
        leader=leader, subscription_id=subscription_id, sessions=returning
    ) == [None]
    assert AuditEvent.objects.filter(action="subscription.disconnect", before__consumer="a").count() == 1
