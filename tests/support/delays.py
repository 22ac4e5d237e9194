"""Delayed messages for Key_Shared consumers."""

import time

from django.db import connection, transaction

from scalable.metadata import subscriptions
from scalable.services.messages.publish import NewMessage, publish
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from scalable.wire.records.batch import Record
from tests.support.classic import (
    KEYS,
)
from tests.support.waiting import wait_until

HOUR_MS = 3_600_000


def send_mixed(topic: TopicRecord, values: range) -> tuple[list[int], list[int]]:
    """Delay four of five messages by an hour, in batches of two. Return the prompt and the delayed ones."""
    later_ms = time.time_ns() // 1_000_000 + HOUR_MS
    messages = [
        NewMessage(Record(f"key-{each % KEYS}", b"%d" % each), later_ms + each // 2 if each % 5 else 0)
        for each in values
    ]
    publish(name=topic.name, messages=messages)
    return [each for each in values if not each % 5], [each for each in values if each % 5]


def wait_until_pending(topic: TopicRecord, messages: int) -> None:
    def is_idle() -> bool:
        cursors = get_storage().backlogs(incarnation=topic.incarnation)
        return sum(each.backlog for each in cursors) == messages and not any(
            each.ordered_backlog for each in cursors
        )

    wait_until(is_idle, f"only {messages} pending messages")


def pass_an_hour(topic: TopicRecord) -> None:
    (subscription,) = subscriptions.list_for_topic(topic.incarnation)
    with transaction.atomic(), connection.cursor() as cursor:
        subscriptions.lock(subscription.subscription_id)
        cursor.execute(
            "UPDATE scalable_pendingkey SET due_at_ms = due_at_ms - %s WHERE subscription_id = %s",
            [HOUR_MS + 60_000, subscription.subscription_id],
        )


def count_child_owners(topic: TopicRecord) -> int:
    (subscription,) = subscriptions.list_for_topic(topic.incarnation)
    owned = subscriptions.ownerships(subscription.subscription_id).owned
    return len({each.owner for key, each in owned.items() if key.segment_id and each.owner})
