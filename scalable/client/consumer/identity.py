"""Tie the consumers of several processes to one subscription, so that none recreates it after a deletion."""

from collections.abc import Callable
from typing import Any

from scalable.client.connection import open_connection
from scalable.client.consumer.base import JoinedIds, Membership, SingleTopicConsumer
from scalable.client.nodes import ServiceAddress
from scalable.domain.names import TopicName


async def find_ids(
    address: ServiceAddress, topic: TopicName, subscription: str, expected: JoinedIds | None
) -> JoinedIds:
    """Return the ids of a STREAM or QUEUE subscription, without joining or creating it.

    Raises TopicNotFound, TopicDeleted or SubscriptionNotFound, also if the ids are not the `expected` ones.
    """
    hello = Membership("lookup", topic, subscription, inherited_ids=expected).hello()
    # Unlike the other sockets of a subscription, the one for reservations does not count as a consumer.
    connection = await open_connection(address, "holds", topic, subscription, hello=hello)
    await connection.close()
    return connection.welcome.incarnation, connection.welcome.subscription_id


def require_ids(consumer: SingleTopicConsumer[Any], ids: JoinedIds) -> None:
    """From its next connection on, make a consumer fail unless the subscription has these ids."""
    consumer._membership.is_newcomer = True
    consumer._membership.inherited_ids = ids


def report_ids(consumer: SingleTopicConsumer[Any], report: Callable[[JoinedIds], object]) -> None:
    """Call `report` when the consumer has joined, before it receives a message. This uses `on_change`."""

    def report_once() -> None:
        membership = consumer._membership
        if membership.subscription_id is not None:
            consumer.on_change = None
            report((membership.incarnation, membership.subscription_id))

    consumer.on_change = report_once
