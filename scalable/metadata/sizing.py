"""The inputs of a subscription's suggested consumers, and the record that each measurement leaves of them."""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import msgspec
from django.conf import settings
from django.db import transaction

from scalable.domain.autoscale import policy
from scalable.domain.autoscale.schedules import Schedule, find_min_consumers, names_consumers
from scalable.domain.diagnosis.problems import OFF, Thresholds
from scalable.domain.sizing import BEHIND_MS, Consumption, Hold, Sizing, find_trigger_ms, update_sizing
from scalable.domain.stats import LAGGING_MS, Measurement, SubscriptionLevels
from scalable.domain.subscriptions.assignment import Ownership, SubscriptionType
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.suggestions import ConsumerLimits, Suggestion, suggest
from scalable.domain.usage import NodeUsage
from scalable.metadata import controller, presence, rate_limits, subscriptions
from scalable.metadata.stats_schedule import schedule_measurement
from scalable.models import ControllerLease, Node, Problem, Subscription, SubscriptionStats, Topic

# The stored record


class SizingRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """`passed_messages` and `seek_id` show the next measurement what has moved the cursors since."""

    sizing: Sizing
    suggestion: Suggestion
    passed_messages: int | None = None
    seek_id: int | None = None

    def to_columns(self) -> dict[str, Any]:
        return {
            "sizing": msgspec.to_builtins(self),
            "suggested_consumers": self.suggestion.consumers,
            "consumer_capacity": self.sizing.consumer_capacity,
            "consumers": self.sizing.consumers,
            "steady_ms": self.sizing.steady_ms,
        }


COLUMNS = tuple(SizingRecord(Sizing(), Suggestion(1)).to_columns())


def read_record(stats: SubscriptionStats) -> SizingRecord:
    """Fall back on the columns if another version has measured last. The reason is then unknown."""
    suggested = stats.suggested_consumers
    with suppress(msgspec.ValidationError):
        record = msgspec.convert(stats.sizing, SizingRecord)
        if (record.suggestion.consumers, record.sizing.consumers) == (suggested, stats.consumers):
            return record

    sizing = Sizing(
        needed=suggested,
        consumer_capacity=stats.consumer_capacity,
        consumers=stats.consumers,
        steady_ms=stats.steady_ms,
    )
    return SizingRecord(sizing, Suggestion(suggested))


def list_scaled_to_zero(subscription_ids: Collection[int]) -> set[int]:
    """Return those of the subscriptions that are meant to have no consumers now."""
    rows = SubscriptionStats.objects.filter(pk__in=subscription_ids, suggested_consumers=0)
    return set(rows.values_list("pk", flat=True))


# Settings


class TopicSettings(NamedTuple):
    """The overrides of a topic and then of its namespace, and the schedules that start consumers."""

    thresholds: Sequence[Mapping[str, int] | None]
    consumer_limits: Sequence[Mapping[str, int] | None]
    schedules: Sequence[Schedule]


def read_topic_settings(incarnations: Collection[int]) -> dict[int, TopicSettings]:
    columns = ("thresholds", "consumer_limits", "auto_scale_policy")
    rows = Topic.objects.filter(pk__in=incarnations).values(
        "pk", *columns, *(f"namespace__{column}" for column in columns)
    )

    by_topic = {}
    for row in rows:
        thresholds, limits, policies = ((row[column], row[f"namespace__{column}"]) for column in columns)
        by_topic[row["pk"]] = TopicSettings(thresholds, limits, _find_schedules(*policies))
    return by_topic


def _find_schedules(topic: Mapping[str, Any] | None, namespace: Mapping[str, Any] | None) -> list[Schedule]:
    defaults = settings.SCALABLE_POLICY_DEFAULTS
    # A corrupt policy is a problem of its own, and must not stop the measurements of other topics.
    with suppress(TypeError, ValueError, ArithmeticError, AttributeError):
        if any(map(names_consumers, (topic, namespace, defaults))):
            schedules = policy.resolve(topic, namespace, defaults=defaults).policy.all_schedules
            return [schedule for schedule in schedules if schedule.min_consumers]
    return []


def read_own_limits(subscription_id: int) -> dict[str, int]:
    """Return the limits that a subscription sets itself. The caller must hold its lock."""
    return Subscription.objects.values_list("consumer_limits", flat=True).get(pk=subscription_id) or {}


def write_own_limits(subscription_id: int, limits: Mapping[str, int] | None) -> None:
    Subscription.objects.filter(pk=subscription_id).update(consumer_limits=limits)


def resize_on_commit(level: str, key: int) -> None:
    """Apply a changed setting of a topic or namespace soon. An idle topic would not be measured for long."""
    topics = Topic.objects.filter(pk=key) if level == "topic" else Topic.objects.filter(namespace_id=key)
    transaction.on_commit(lambda: schedule_measurement(topics.values_list("pk", flat=True)), robust=True)


# Measurements


@dataclass(frozen=True, slots=True, kw_only=True)
class Measured:
    """A subscription, and what was measured of its topic `elapsed_ms` after the previous time."""

    row: Subscription
    topic: Measurement
    topic_settings: TopicSettings
    previous: SubscriptionStats
    consumers: int
    is_sole: bool
    elapsed_ms: int

    @property
    def levels(self) -> SubscriptionLevels:
        return self.topic.subscriptions[self.row.pk]

    @property
    def threshold_ms(self) -> int:
        """Consumers scale even if nobody wants to hear of the lag."""
        seconds = Thresholds.resolve(self.row.thresholds, *self.topic_settings.thresholds).lag_seconds
        return LAGGING_MS if seconds == OFF else seconds * 1000

    @property
    def is_lagging(self) -> bool:
        return bool(self.consumers) and (self.levels.lag_ms or 0) >= find_trigger_ms(self.threshold_ms)

    @property
    def behind_ms(self) -> int:
        return min(BEHIND_MS, find_trigger_ms(self.threshold_ms))

    def list_ranges_behind(self) -> set[KeyRange]:
        behind_ms = self.behind_ms
        return {key_range for key_range, waited_ms in self.levels.waits if waited_ms >= behind_ms}


class Sized(NamedTuple):
    ack_rate: float
    record: SizingRecord


@dataclass(slots=True)
class _LagFacts:
    """What is read only for the subscriptions that are behind."""

    owned: dict[int, Mapping[KeyRange, Ownership]] = field(default_factory=dict)
    saturated_topics: set[int] = field(default_factory=set)
    at_rate_limit: set[int] = field(default_factory=set)
    with_hot_key: set[tuple[int | None, str]] = field(default_factory=set)


def size_all(measurements: Sequence[Measured], *, at_ms: int) -> list[Sized]:
    """Return the outcome of each measurement, with a constant number of queries."""
    facts = _LagFacts()
    behind_ids = [
        measured.row.pk for measured in measurements if measured.consumers and measured.list_ranges_behind()
    ]
    if behind_ids:
        ownerships = subscriptions.ownerships_by_subscription(behind_ids)
        facts.owned = {key: ownership.owned for key, ownership in ownerships.items()}

    if lagging_topics := {measured.row.topic_id for measured in measurements if measured.is_lagging}:
        facts.saturated_topics = _find_on_saturated_nodes(lagging_topics)
        hot = Problem.objects.filter(incarnation__in=lagging_topics, kind="lag", details__cause="hot_key")
        facts.with_hot_key = set(hot.values_list("incarnation", "subject"))

    if limited_ids := [measured.row.pk for measured in measurements if measured.row.rate_limit]:
        facts.at_rate_limit = rate_limits.list_at_limit(limited_ids)

    return [_size(measured, facts, at_ms) for measured in measurements]


def _find_on_saturated_nodes(incarnations: Collection[int]) -> set[int]:
    """Return the topics that a saturated node leads, has queue consumers of, or is busy with."""
    cutoff = controller.heartbeat_cutoff(settings.SCALABLE_NODE_TIMEOUT_SECONDS)
    nodes = Node.objects.filter(heartbeat_at__gte=cutoff, usage__is_saturated=True)
    usages = {key: msgspec.convert(usage, NodeUsage) for key, usage in nodes.values_list("pk", "usage")}
    if not usages:
        return set()

    leases = ControllerLease.objects.filter(node__in=list(usages), topic__in=incarnations)
    connections = presence.live_connections().filter(
        node__in=list(usages), incarnation__in=incarnations, subscription_id__gt=0
    )
    return {
        *leases.values_list("topic_id", flat=True),
        *connections.values_list("incarnation", flat=True).distinct(),
        *(topic.incarnation for usage in usages.values() for topic in usage.topics),
    }


def _size(measured: Measured, facts: _LagFacts, at_ms: int) -> Sized:
    row, levels = measured.row, measured.levels
    if levels.acknowledged is None:  # Without counts, the consumers' capacity cannot be measured.
        present = max(1, measured.consumers)
        record = SizingRecord(Sizing(needed=present, consumers=measured.consumers), Suggestion(present))
        return Sized(levels.ack_rate or 0, record)

    # The row is read after the cursors, and `levels.passed_messages` before them. So a skip that comes
    # between the two is subtracted twice, instead of counting as the consumers' work.
    previous = read_record(measured.previous)
    acknowledged = levels.acknowledged_since(measured.previous.acknowledged)
    if previous.passed_messages is not None:
        acknowledged -= max(0, row.skipped_messages + row.missed_messages - previous.passed_messages)
    ack_rate = round(max(0, acknowledged) * 1000 / measured.elapsed_ms, 3)

    consumption = _to_consumption(measured, facts, ack_rate)
    consumption = replace(consumption, has_seek=previous.seek_id not in {None, row.seek_id})
    sizing = update_sizing(previous.sizing, consumption, elapsed_ms=measured.elapsed_ms)

    scheduled = find_min_consumers(measured.topic_settings.schedules, row.name, at_ms)
    limits = ConsumerLimits.resolve(
        row.consumer_limits, *measured.topic_settings.consumer_limits, scheduled=scheduled
    )
    suggestion = suggest(sizing.needed, sizing.reason, limits, most_useful=_find_most_useful(measured))
    return Sized(ack_rate, SizingRecord(sizing, suggestion, levels.passed_messages, row.seek_id))


def _to_consumption(measured: Measured, facts: _LagFacts, ack_rate: float) -> Consumption:
    row, levels = measured.row, measured.levels
    ranges_behind = measured.list_ranges_behind()
    # A range in a handover is behind only because it is on its way to another consumer.
    owners_behind = {
        key_range: ownership.owner
        for key_range, ownership in facts.owned.get(row.pk, {}).items()
        if ownership.owner and key_range in ranges_behind and not ownership.in_hand_over
    }

    consumption = Consumption(
        consumers=measured.consumers,
        behind=len(set(owners_behind.values())),
        is_divisible=any(key_range.size > 1 for key_range in owners_behind),
        backlog=max(0, levels.backlog - levels.counts.pending_messages) + levels.due_messages,
        lag_ms=levels.lag_ms or 0,
        ack_rate=ack_rate,
        msg_rate_in=measured.topic.rates.msg_rate_in if measured.topic.rates else 0,
        threshold_ms=measured.threshold_ms,
        may_have_due=levels.may_have_due,
        shares_segments=not row.exclusive,
        has_hot_key=(row.topic_id, row.name) in facts.with_hot_key,
        held_by=_find_hold(measured, facts, ack_rate),
    )

    if row.type == SubscriptionType.QUEUE:  # Any consumer can take any message.
        behind = min(measured.consumers, levels.backlog) if consumption.lag_ms >= measured.behind_ms else 0
        return replace(consumption, behind=behind, is_divisible=True, shares_segments=True)
    if row.type == SubscriptionType.CHECKPOINT:
        return replace(consumption, shares_segments=False)
    return consumption


def _find_hold(measured: Measured, facts: _LagFacts, ack_rate: float) -> Hold | None:
    """Return what limits the consumers' rate, other than they themselves."""
    if measured.levels.is_paused:
        return "paused"
    if measured.levels.counts.is_outage(ack_rate):
        return "failing_keys"
    if measured.row.pk in facts.at_rate_limit:
        return "rate_limit"
    if measured.row.topic_id in facts.saturated_topics:
        return "node_saturated"
    return None


def _find_most_useful(measured: Measured) -> int | None:
    if measured.is_sole:  # Other consumers would be refused, or only stand by.
        return 1
    if measured.row.type == SubscriptionType.CHECKPOINT:  # Each member reads whole segments.
        return measured.topic.levels.active_segments
    return None
