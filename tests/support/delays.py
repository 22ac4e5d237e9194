"""Delayed messages for Key_Shared consumers."""

import time

from django.db import connection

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


def wait_until_deferred(topic: TopicRecord, messages: int) -> None:
    def is_idle() -> bool:
        cursors = get_storage().backlogs(incarnation=topic.incarnation)
        return sum(each.backlog for each in cursors) == messages and not any(
            each.due_backlog for each in cursors
        )

    wait_until(is_idle, f"only {messages} deferred messages")


def pass_an_hour(topic: TopicRecord) -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            """UPDATE segment_pending p SET due_at = due_at - interval '61 minutes'
            FROM segment_cursor c JOIN segment_log l USING (log_id)
            WHERE p.cursor_id = c.cursor_id AND l.incarnation = %s""",
            [topic.incarnation],
        )


def count_child_owners(topic: TopicRecord) -> int:
    (subscription,) = subscriptions.list_for_topic(topic.incarnation)
    owned = subscriptions.ownerships(subscription.subscription_id).owned
    return len({each.owner for key, each in owned.items() if key.segment_id and each.owner})
