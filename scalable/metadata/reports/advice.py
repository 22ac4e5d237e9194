"""Queries for the advice in the daily reports."""

from collections.abc import Iterable
from datetime import date
from itertools import islice
from typing import Any, NamedTuple

import msgspec
from django.db.models import QuerySet

from scalable.domain.names import TopicName
from scalable.domain.reports.advice import Verdict
from scalable.metadata.clock import milliseconds
from scalable.metadata.reports.daily import ROWS_PER_STATEMENT, read_topic_names
from scalable.models import DailyReport, Node, Topic, TopicVerdict

_decode = msgspec.json.Decoder(Verdict).decode


class Overrides(NamedTuple):
    """The stored policy overrides that apply to a topic."""

    topic: Any
    namespace: Any


class ListedTopic(NamedTuple):
    """The fields of a `TopicRecord` that a report needs. They can be read without the topic's layout."""

    name: TopicName
    incarnation: int
    segments: int
    created_at_ms: int
    auto_scale_policy: Any
    namespace_policy: Any


def list_topics() -> list[ListedTopic]:
    rows = Topic.objects.order_by("pk").values_list(
        *("pk", "namespace__tenant", "namespace__name", "name", "active_segments", "created_at"),
        *("auto_scale_policy", "namespace__auto_scale_policy"),
    )
    return [
        ListedTopic(TopicName(tenant, namespace, name), key, segments, milliseconds(created_at), *overrides)
        for key, tenant, namespace, name, segments, created_at, *overrides in rows
    ]


def count_nodes() -> int:
    return Node.objects.values("url").distinct().count()


def replace(day: date, lines: Iterable[bytes]) -> None:
    """Store a day's verdicts, without those of topics that no longer exist. Raises msgspec.DecodeError."""
    TopicVerdict.objects.filter(day=day).delete()

    topic_names = read_topic_names()
    rows = (
        TopicVerdict(
            day=day,
            topic_id=verdict.incarnation,
            rank=verdict.rank,
            has_advice=verdict.advice is not None,
            content=msgspec.json.encode(verdict).decode(),
        )
        for verdict in map(_decode, lines)
        if topic_names.get(verdict.incarnation) == verdict.topic
    )
    while batch := list(islice(rows, ROWS_PER_STATEMENT)):
        TopicVerdict.objects.bulk_create(batch)


def delete_without_report() -> None:
    TopicVerdict.objects.exclude(day__in=DailyReport.objects.values("day")).delete()


def list_verdicts(
    topics: QuerySet[Topic], day: date, *, has_advice: bool, limit: int
) -> list[tuple[Verdict, Overrides]]:
    """Return the most urgent verdicts on these topics, each with the topic's present overrides."""
    rows = TopicVerdict.objects.filter(topic__in=topics, day=day, has_advice=has_advice).order_by("rank")
    verdicts = rows.values_list("content", "topic__auto_scale_policy", "topic__namespace__auto_scale_policy")
    return [(_decode(content), Overrides(own, inherited)) for content, own, inherited in verdicts[:limit]]
