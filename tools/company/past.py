"""Give the company a past. The API cannot do that, so this module writes to the database."""

import json
import random
from datetime import date, datetime, timedelta
from uuid import uuid4

from scalable.client import Admin
from scalable.domain.autoscale.decision import COLD_RULE, Margin
from scalable.domain.autoscale.sentences import describe_trigger
from scalable.domain.names import TopicName
from scalable.domain.operations import OperationKind, Outcome, Phase
from scalable.domain.reports.capacity import (
    CLUSTER_KINDS,
    HISTORY_DAYS,
    WEEK_DAYS,
    Day,
    Period,
    Resource,
    TopicUsage,
    Usage,
    build_report,
)
from scalable.domain.reports.usage_history import TopicDayUsage
from scalable.domain.segments import LayoutChange, PlannedSegment
from scalable.metadata.autoscale import AUTOSCALER
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.reports.periods import DayRecord
from scalable.metadata.topics import TopicRecord
from scalable.models import Namespace, Operation, Segment, Tenant, Topic
from scalable.services.reports import capacity, daily, periods
from scalable.wire.load import MAX_REPORTED_ROLLUPS, ROLLUP_PARTS
from tools.company import plan
from tools.old_topic import add_history
from tools.usage_history import MESSAGE_BYTES, build_topic_usage

AGE = timedelta(days=30)
OLD_TOPIC_RETAINED_SEGMENTS = 168
MANUAL_SPLITS = 2
LOAD_HISTORY_MINUTES = 120
MINUTE_MS = 60_000


def age_everything() -> None:
    """Move the creation of the company's tenants, namespaces and topics a month back."""
    created_at = database_now() - AGE
    Tenant.objects.filter(name__in=plan.TENANTS).update(created_at=created_at)
    Namespace.objects.filter(tenant__in=plan.TENANTS).update(created_at=created_at)
    Topic.objects.filter(namespace__tenant__in=plan.TENANTS).update(created_at=created_at)
    Segment.objects.filter(topic__namespace__tenant__in=plan.TENANTS).update(created_at=created_at)


def age_old_topic(admin: Admin) -> None:
    """Add generated layout changes and a few real ones, and spread them over the month."""
    old = add_history(
        TopicName.resolve(plan.OLD_TOPIC),
        segments=OLD_TOPIC_RETAINED_SEGMENTS,
        make_value=lambda _key, _number: json.dumps(plan.make_event(plan.OLD_TOPIC)[1]).encode(),
    )
    _record_operations(old.topic)
    segments = Segment.objects.filter(topic_id=old.topic.incarnation)

    for _ in range(MANUAL_SPLITS):
        first, second, *others = segments.filter(state="ACTIVE").order_by("hash_start")
        widest = max(others, key=lambda segment: segment.hash_end - segment.hash_start)
        admin.split(plan.OLD_TOPIC, widest.segment_id)
        admin.merge(plan.OLD_TOPIC, [first.segment_id, second.segment_id])

    now = database_now()
    last_epoch = admin.get_topic(plan.OLD_TOPIC)["epoch"]
    for epoch in range(1, last_epoch + 1):
        at = _date_change(epoch, last_epoch, now)
        segments.filter(created_epoch=epoch).update(created_at=at)
        segments.filter(sealed_epoch=epoch).update(sealed_at=at)
        Operation.objects.filter(topic_id=old.topic.incarnation, epoch=epoch).update(
            created_at=at, finished_at=at
        )


def _record_operations(topic: TopicRecord) -> None:
    """Attribute the generated changes to the autoscaler. Their times are set later."""
    segments, now = topic.layout.segments.values(), database_now()
    for epoch in range(1, topic.epoch + 1):
        parent_ids = tuple(segment.segment_id for segment in segments if segment.sealed_epoch == epoch)
        children = tuple(
            PlannedSegment(segment.segment_id, segment.hash_range)
            for segment in segments
            if segment.created_epoch == epoch
        )
        if len(children) > 1:
            kind, rule, rate, threshold = OperationKind.SPLIT, "msgRateIn", random.uniform(11e3, 16e3), 10_000
        else:
            kind, rule, rate, threshold = OperationKind.MERGE, COLD_RULE, random.uniform(200, 900), 1_000
        fired = Margin(rule, "msgRateIn", parent_ids, rate, threshold)

        Operation.objects.create(
            id=uuid4(),
            topic_id=topic.incarnation,
            kind=kind.value,
            plan=LayoutChange(kind, parent_ids, children).to_json(),
            phase=Phase.NOTIFIED.value,
            outcome=Outcome.SUCCEEDED.value,
            actor=AUTOSCALER,
            reason=rule,
            explanation=" ".join(describe_trigger(fired.to_json())),
            epoch=epoch,
            attempts=1,
            created_at=now,
            finished_at=now,
        )


def _date_change(epoch: int, last_epoch: int, now: datetime) -> datetime:
    """Place the later changes closer together, so that each time range of the console has a few."""
    remaining_share = 1 - epoch / (last_epoch + 1)
    return now - AGE * remaining_share**3 - timedelta(minutes=5 * (last_epoch + 1 - epoch))


def report_load_history(system: Admin) -> None:
    """Report the old topic's load of the last hours. `system` has the system role."""
    name = TopicName.resolve(plan.OLD_TOPIC)
    segments = Segment.objects.filter(topic__name=name.name, topic__namespace__name=name.namespace)
    now_ms = milliseconds(database_now()) // MINUTE_MS * MINUTE_MS
    first_ms = now_ms - LOAD_HISTORY_MINUTES * MINUTE_MS

    rollups = []
    for segment in segments.filter(topic__namespace__tenant=name.tenant):
        created_ms = milliseconds(segment.created_at)
        sealed_ms = milliseconds(segment.sealed_at) if segment.sealed_at else now_ms
        usual_rate = random.uniform(20, 250)
        for minute_ms in range(first_ms, sealed_ms, MINUTE_MS):
            if minute_ms < created_ms:
                continue
            rates = [round(usual_rate * random.uniform(0.8, 1.2), 1)] * ROLLUP_PARTS
            owner = {"topic": str(name), "incarnation": segment.topic_id, "segmentId": segment.segment_id}
            rollups.append({**owner, "minuteMs": minute_ms, "mean": rates, "max": rates})

    for start in range(0, len(rollups), MAX_REPORTED_ROLLUPS):
        system.report_load_history(rollups[start : start + MAX_REPORTED_ROLLUPS])


def store_capacity_report() -> None:
    """Store a report of four weeks. The next nightly job replaces it with the real usage."""
    yesterday = daily.today() - timedelta(days=1)
    days = [yesterday - timedelta(days=back) for back in reversed(range(HISTORY_DAYS))]
    rows = Topic.objects.values_list("namespace__tenant", "namespace__name", "name", "pk")
    incarnations = {f"{tenant}/{namespace}/{name}": key for tenant, namespace, name, key in rows}

    topics = []
    for topic in plan.TOPICS:
        usage = _generate_usage(topic, days)
        idle_days = HISTORY_DAYS if topic.is_unused else 0
        topics.append(
            build_topic_usage(
                topic.path, incarnations[topic.path], days, usage.__getitem__, idle_days=idle_days
            )
        )

    period = Period(
        created_at_ms=milliseconds(database_now()), days=tuple(Day(day, is_complete=True) for day in days)
    )
    resources = [Resource(kind=kind) for kind in CLUSTER_KINDS]
    capacity.store_report(report=build_report(period, resources, topics))

    stored = Topic.objects.in_bulk(incarnations.values())
    for index, day in enumerate(days):
        recorded = [_record_day(usage, index, stored[usage.incarnation]) for usage in topics]
        periods.store_day(DayRecord(day, is_over=True, is_complete=True), recorded)


def _record_day(usage: TopicUsage, index: int, topic: Topic) -> TopicDayUsage:
    day = usage.days[index]
    return TopicDayUsage(
        incarnation=topic.pk,
        tenant=usage.tenant,
        namespace=usage.namespace,
        name=topic.name,
        created_at_ms=milliseconds(topic.created_at),
        is_watched=True,
        messages_in=day.messages_in,
        bytes_in=day.bytes_in,
        messages_out=day.messages_out,
        bytes_out=day.bytes_out,
        segment_hours=day.segment_hours,
        hourly_storage_bytes=[day.storage_bytes] * 24,
        properties=topic.properties,
    )


def _generate_usage(topic: plan.Topic, days: list[date]) -> list[Usage]:
    """Return the usage on each day. It grows slowly, and a week of it is stored."""
    first_messages = 0 if topic.is_unused else random.lognormvariate(12 if topic.stage == "prod" else 8, 1)

    usage = []
    for index, day in enumerate(days):
        weekday_messages = first_messages * 1.01**index
        messages = round(weekday_messages * (0.5 if day.isoweekday() > 5 else 1))
        usage.append(
            Usage(
                messages_in=messages,
                bytes_in=messages * MESSAGE_BYTES,
                messages_out=2 * messages,
                bytes_out=2 * messages * MESSAGE_BYTES,
                storage_bytes=round(WEEK_DAYS * weekday_messages * MESSAGE_BYTES),
                segment_hours=24,
            )
        )
    return usage
