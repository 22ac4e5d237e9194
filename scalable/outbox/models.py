"""The outbox's tables, which are in the application's database."""

from collections.abc import Callable, Mapping
from typing import Any, ClassVar
from uuid import uuid4

from django.db import OperationalError, connections, models, router
from django.db.models.expressions import RawSQL
from django.utils import timezone

from scalable.outbox import Backlog

MAX_TOPIC_LENGTH = 767
"""Three parts of 255 characters, and two slashes."""
MAX_STATEMENT_ATTEMPTS = 10
SERIALIZATION_FAILURE = "40001"


class Message(models.Model):
    """A message that has not been published. The relay deletes the row afterwards."""

    id = models.BigAutoField(primary_key=True)
    topic = models.CharField(max_length=MAX_TOPIC_LENGTH)
    key = models.TextField(null=True)
    value = models.BinaryField(null=True)
    properties = models.JSONField(default=dict)
    event_time_ms = models.BigIntegerField(default=0)
    deliver_at_ms = models.BigIntegerField(default=0)
    schema_version = models.IntegerField(null=True)
    schema_type = models.TextField(null=True)
    schema_definition = models.TextField(null=True)
    """The serializer's schema. The application cannot learn its version without the server."""
    size_bytes = models.PositiveIntegerField()
    created_at = models.DateTimeField(default=timezone.now)
    parked_because = models.TextField(null=True)
    """While this is set, the relay sends no message with the same topic and key."""

    objects: ClassVar[models.Manager[Message]] = models.Manager()

    class Meta:
        app_label = "scalable_outbox"
        indexes = [
            models.Index(fields=["topic", "id"], name="scalable_outbox_order"),
            models.Index(
                fields=["topic"],
                condition=models.Q(parked_because__isnull=False),
                name="scalable_outbox_parked",
            ),
        ]


class Topic(models.Model):
    """What the relays share about one topic. See docs/design/queues.md#the-outbox."""

    name = models.CharField(primary_key=True, max_length=MAX_TOPIC_LENGTH)
    label = models.UUIDField(default=uuid4)
    """Names the topic's transactions on the server, where other applications may use the same role."""
    lease = models.UUIDField(null=True)
    available_at = models.DateTimeField(null=True)
    """The end of the lease or, without one, of the pause after a failure."""
    error = models.TextField(default="")
    commit = models.JSONField(null=True)
    """The batch whose transaction may have committed on the server."""

    objects: ClassVar[models.Manager[Topic]] = models.Manager()

    class Meta:
        app_label = "scalable_outbox"


def find_database(using: str | None) -> str:
    """Return the alias to use. The outbox never reads from a replica, which may lag."""
    return using or router.db_for_write(Message)


def repeat_on_conflict(
    execute: Callable[..., Any], statement: str, values: Any, many: bool, context: Mapping[str, Any]
) -> Any:
    """An execute wrapper that repeats a statement if it conflicts with another in a strict isolation level.

    The relay must not lower the level, because a pooler may share its session with the application.
    """
    can_repeat = context["connection"].get_autocommit()
    attempts = 0

    while True:
        try:
            return execute(statement, values, many, context)
        except OperationalError as error:
            attempts += 1
            # The second name is that of psycopg2.
            code = getattr(error.__cause__, "sqlstate", None) or getattr(error.__cause__, "pgcode", None)
            if code != SERIALIZATION_FAILURE or not can_repeat or attempts == MAX_STATEMENT_ATTEMPTS:
                raise


def parked_messages(using: str, topic: str) -> models.QuerySet[Message]:
    return Message.objects.using(using).filter(topic=topic, parked_because__isnull=False).order_by("id")


def ready_messages(using: str, topic: str) -> models.QuerySet[Message]:
    """Return the messages to send, in order. No position is kept, so one that commits late is found too."""
    parked_keys = parked_messages(using, topic).filter(key__isnull=False).values("key")
    candidates = Message.objects.using(using).filter(topic=topic, parked_because__isnull=True)
    return candidates.exclude(key__in=parked_keys).order_by("id")


def delete_messages(using: str, ids: list[int]) -> int:
    """Delete in one statement, and return the count. `QuerySet.delete` would open a transaction."""
    if not ids:
        return 0

    placeholders = ", ".join(["%s"] * len(ids))
    with connections[using].cursor() as cursor:
        cursor.execute(f"DELETE FROM {Message._meta.db_table} WHERE id IN ({placeholders})", ids)
        return int(cursor.rowcount)


_WAITING_TOPICS = f"""
    WITH RECURSIVE found(name) AS (
        SELECT min(topic) FROM {Message._meta.db_table}
        UNION ALL
        SELECT (SELECT min(topic) FROM {Message._meta.db_table} WHERE topic > found.name)
        FROM found WHERE name IS NOT NULL
    )
    SELECT name FROM found WHERE name IS NOT NULL
"""


def waiting_topics(using: str) -> list[str]:
    """Return the topics with messages. One index lookup per topic avoids reading a large backlog."""
    with connections[using].cursor() as cursor:
        cursor.execute(_WAITING_TOPICS)
        return [name for (name,) in cursor.fetchall()]


def waiting_topic_rows(using: str) -> models.QuerySet[Topic]:
    """Return the rows of the topics with messages. A topic has none before its first turn."""
    return Topic.objects.using(using).filter(name__in=RawSQL(_WAITING_TOPICS, []))


def read_backlogs(using: str | None) -> list[Backlog]:
    using = find_database(using)
    topic_errors = dict(Topic.objects.using(using).exclude(error="").values_list("name", "error"))

    totals = (
        Message.objects.using(using)
        .values_list("topic")
        .annotate(
            models.Count("id"),
            models.Count("parked_because"),
            models.Min("created_at"),
            models.Min("parked_because"),
        )
        .order_by("topic")
    )

    backlogs = []
    for topic, message_count, parked_count, oldest_created_at, parking_reason in totals:
        age_seconds = (timezone.now() - oldest_created_at).total_seconds()
        error = topic_errors.get(topic, parking_reason or "")
        backlogs.append(Backlog(topic, message_count, parked_count, age_seconds, error))
    return backlogs
