"""Queries for dead-letter topics, and for the subscriptions that fill and empty them."""

from collections.abc import Collection, Mapping
from datetime import datetime

from django.db.models import BigIntegerField, Case, F, OuterRef, Q, QuerySet, Subquery, TextField, Value, When
from django.db.models.fields.json import KeyTextTransform
from django.db.models.functions import Cast, Concat, Replace

from scalable.domain.errors import TopicNotFound
from scalable.domain.names import TopicName
from scalable.domain.replication import is_reserved
from scalable.domain.subscriptions.dead_letters import (
    REDRIVE_PREFIX,
    TOPIC_PROPERTY,
    TOPIC_SUFFIX,
    possible_sources,
    select_handlers,
)
from scalable.metadata.clock import database_now
from scalable.metadata.replication.peers import get_installation
from scalable.models import Installation, Problem, Subscription, Topic

IS_DECLARED = Q(name__endswith=TOPIC_SUFFIX) | Q(properties__contains={TOPIC_PROPERTY: "true"})
"""As in `dead_letters.is_declared`."""
IS_DEAD_LETTER_TOPIC = IS_DECLARED | Q(has_dead_letters=True)
SEVERAL_SOURCES = ""

Handlers = Mapping[str, Mapping[int, int]]
"""The subscriptions whose acknowledgements handle a dead letter, by name.

Each has the offsets at which it started, by segment id. It has passed the earlier dead letters unseen.
"""


def read_handlers(incarnations: Collection[int]) -> dict[int, Handlers]:
    """Return the handlers of each dead-letter topic among these. Other topics are left out."""
    rows = Topic.objects.filter(IS_DEAD_LETTER_TOPIC, pk__in=incarnations).values_list(
        "pk", "subscriptions__name", "subscriptions__type", "subscriptions__start_offsets"
    )

    by_topic: dict[int, dict[str, Mapping[int, int]]] = {}
    for incarnation, name, kind, start_offsets in rows:
        starts = by_topic.setdefault(incarnation, {})
        # Neither a copy to a peer nor a job that reads the whole log acknowledges a dead letter.
        if name and not is_reserved(name) and kind != "CHECKPOINT":
            starts[name] = {int(segment_id): offset for segment_id, offset in (start_offsets or {}).items()}

    return {
        incarnation: {name: starts[name] for name in select_handlers(starts)}
        for incarnation, starts in by_topic.items()
    }


def list_records(topic: TopicName) -> list[tuple[int, str]]:
    """Return the topic's incarnation with the name of each subscription that records redrives or discards."""
    rows = Subscription.objects.filter(
        topic__namespace__tenant=topic.tenant,
        topic__namespace__name=topic.namespace,
        topic__name=topic.name,
        name__startswith=REDRIVE_PREFIX,
    )
    return list(rows.values_list("topic_id", "name"))


def is_declared(topic: TopicName) -> bool:
    rows = Topic.objects.filter(namespace__tenant=topic.tenant, namespace__name=topic.namespace)
    return rows.filter(IS_DECLARED, name=topic.name).exists()


def mark_topic(incarnation: int) -> None:
    """Record that a topic holds dead letters, although neither its name nor its properties say so."""
    Topic.objects.filter(pk=incarnation).exclude(IS_DEAD_LETTER_TOPIC).update(has_dead_letters=True)


def record_failed_messages(incarnation: int, sources: Collection[TopicName]) -> None:
    """`sources` are the topics on which the messages failed, as far as those are known."""
    topic = Topic.objects.filter(pk=incarnation)
    if not sources:
        topic.filter(has_failed_messages=False).update(has_failed_messages=True)
        return

    path = next(iter(sources)).path if len(sources) == 1 else SEVERAL_SOURCES
    source = Case(When(failure_source=None, then=Value(path)), default=Value(SEVERAL_SOURCES))
    topic.exclude(failure_source__in=[path, SEVERAL_SOURCES]).update(
        has_failed_messages=True, failure_source=source
    )


def has_failed_messages(incarnation: int) -> bool:
    return Topic.objects.filter(pk=incarnation, has_failed_messages=True).exists()


def read_progress(incarnation: int) -> tuple[datetime, dict[int, int]]:
    """Return when a topic was created, and how far its segments were searched for failed messages."""
    row = Topic.objects.filter(pk=incarnation).values_list("created_at", "checked_offsets").first()
    if row is None:
        raise TopicNotFound(topic=f"#{incarnation}")

    created_at, offsets = row
    return created_at, {int(segment_id): offset for segment_id, offset in (offsets or {}).items()}


def write_progress(incarnation: int, offsets: Mapping[int, int]) -> None:
    Topic.objects.filter(pk=incarnation).update(checked_offsets=offsets)


def get_or_set_checked_since() -> datetime:
    """Return since when the nodes are known to check for failed messages. The first call starts that time."""
    now = database_now()
    get_installation()
    Installation.objects.filter(checked_since=None).update(checked_since=now)
    return Installation.objects.get().checked_since or now


def write_start(subscription_id: int, offsets: Mapping[int, int]) -> None:
    """Record where a new subscription starts. Any topic can turn out to hold dead letters."""
    Subscription.objects.filter(pk=subscription_id).update(start_offsets=offsets)


def lower_start(subscription_id: int, offsets: Mapping[int, int]) -> None:
    """Record that a locked subscription receives the messages from these offsets on, after a seek."""
    rows = Subscription.objects.filter(pk=subscription_id)
    if stored := rows.values_list("start_offsets", flat=True).get():
        lowered = {key: min(start, offsets.get(int(key), start)) for key, start in stored.items()}
        rows.update(start_offsets=lowered)


def name_dead_letter_topic(column: type[F]) -> Concat:
    """Return a subscription's `dead_letters.default_topic` in SQL. Pass `OuterRef` in a subquery."""
    subscription = Replace(column("name"), Value("/"), Value("_"), output_field=TextField())
    return Concat(
        column("topic__name"), Value("-"), subscription, Value(TOPIC_SUFFIX), output_field=TextField()
    )


def count_dead_letters(topics: QuerySet[Topic] | list[int]) -> Subquery:
    """The diagnosis has already worked out which of the outer subscription's dead letters are unhandled."""
    incarnations = topics if isinstance(topics, list) else topics.values_list("pk", flat=True)
    problems = Problem.objects.filter(
        incarnation__in=incarnations,
        kind="dead_letters",
        is_open=True,
        tenant=OuterRef("topic__namespace__tenant"),
        namespace=OuterRef("topic__namespace__name"),
        topic=name_dead_letter_topic(OuterRef),
    )
    return Subquery(problems.values_list(Cast(KeyTextTransform("messages", "details"), BigIntegerField())))


def list_default_topics(topic: TopicName) -> dict[int, TopicName]:
    """Return a topic's default dead-letter topics by id, also those of its deleted subscriptions."""
    rows = Topic.objects.filter(
        namespace__tenant=topic.tenant,
        namespace__name=topic.namespace,
        name__startswith=f"{topic.name}-",
        name__endswith=TOPIC_SUFFIX,
    )
    candidates = {
        pk: TopicName(topic.tenant, topic.namespace, name) for pk, name in rows.values_list("pk", "name")
    }

    # `orders-eu-billing-DLQ` may be that of `orders-eu`.
    foreign = {
        path for path, (source, _) in find_sources(candidates.values()).items() if source != topic.path
    }
    return {incarnation: name for incarnation, name in candidates.items() if name.path not in foreign}


def find_sources(topics: Collection[TopicName]) -> dict[str, tuple[str, str]]:
    """Return the source topic's path and the subscription, by the path of a default dead-letter topic."""
    candidates = Subscription.objects.filter(
        topic__namespace__tenant__in={topic.tenant for topic in topics},
        topic__name__in={source.name for topic in topics for source in possible_sources(topic)},
    )
    rows = (
        candidates.annotate(target=name_dead_letter_topic(F))
        .filter(target__in={topic.name for topic in topics})
        .values_list("topic__namespace__tenant", "topic__namespace__name", "target", "topic__name", "name")
        .order_by("pk")
    )
    return {
        f"{tenant}/{namespace}/{target}": (f"{tenant}/{namespace}/{source}", subscription)
        for tenant, namespace, target, source, subscription in rows
    }
