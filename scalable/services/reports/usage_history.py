"""Record how much of the cluster is in use, read that for Spark, and read what Spark made of it."""

from collections.abc import Iterator, Sequence
from datetime import date, timedelta

import msgspec
from django.conf import settings

from scalable import locations
from scalable.domain.reports.capacity import (
    FIGURES_FILE,
    PERIOD_FILE,
    CapacityReport,
    Figures,
    Period,
    Resource,
    build_report,
)
from scalable.domain.reports.usage_history import (
    DAY_MS,
    USAGE_STEP_MS,
    ClusterStep,
    ExistingTopic,
    TopicDayUsage,
    UsageSums,
    day_start_ms,
    summarize_day,
    sustainable_cores,
)
from scalable.domain.stats import HOUR_MS, MAX_WINDOW_MS, step_start
from scalable.metadata import attached_gaps, consumer_history, quotas
from scalable.metadata import limits as limit_metadata
from scalable.metadata.clock import database_now, milliseconds, to_datetime
from scalable.metadata.reports import usage_history
from scalable.services.controller import sessions
from scalable.services.limits import list_storage_limits
from scalable.storage.postgres import disk

TOPICS_PER_PAGE = 500


def record_usage() -> None:
    """Add the nodes' latest measurements to the current step. The first run in a step also measures the disk.

    Two concurrent runs can overwrite each other's sample, which hardly changes a mean.
    """
    now_ms = milliseconds(database_now())
    start_ms = step_start(now_ms, USAGE_STEP_MS)

    sums = usage_history.read_sums(start_ms)
    if sums is None:
        usage_history.delete_old(before_ms=now_ms - MAX_WINDOW_MS - HOUR_MS)
        disk_bytes, volume_bytes = disk.measure_use()
        sums = UsageSums(disk_bytes=disk_bytes, volume_bytes=volume_bytes)

    nodes = sessions.list_nodes(limit=sessions.MAX_NODES, offset=0)
    sums.add({node.url: node.usage for node in nodes.nodes if node.usage and nodes.is_alive(node)})
    usage_history.write_sums(start_ms, sums)


def list_retained_days(*, now_ms: int) -> dict[date, int]:
    """Return the days that the database still has in full, up to today, with the time when each starts."""
    zone = settings.SCALABLE_HISTORY_ZONE
    today = to_datetime(now_ms).astimezone(zone).date()
    installed_at_ms = usage_history.read_installed_at_ms() or now_ms

    days = [today - timedelta(days=back) for back in range(MAX_WINDOW_MS // DAY_MS, -1, -1)]
    starts = {day: day_start_ms(day, zone) for day in days}
    return {
        day: start_ms
        for day, start_ms in starts.items()
        if start_ms >= now_ms - MAX_WINDOW_MS and start_ms + DAY_MS > installed_at_ms
    }


def read_observed_ms(*, start_ms: int, now_ms: int) -> int:
    """Return for how much of a day the installation existed and its collector ran."""
    from_ms = max(start_ms, usage_history.read_installed_at_ms() or now_ms)
    to_ms = min(start_ms + DAY_MS, now_ms)
    return sum(map(len, usage_history.list_observed(from_ms=from_ms, to_ms=to_ms)))


def list_cluster_steps(*, start_ms: int) -> list[ClusterStep]:
    """Return the recorded steps of a day."""
    steps = usage_history.list_sums(from_ms=start_ms, to_ms=start_ms + DAY_MS)
    return [sums.to_step(step_start_ms) for step_start_ms, sums in steps.items()]


def read_topic_pages(*, start_ms: int, now_ms: int) -> Iterator[list[TopicDayUsage]]:
    """Yield the usage of the topics that existed on a day, including those that were deleted since."""
    observed = usage_history.list_observed(from_ms=start_ms, to_ms=min(start_ms + DAY_MS, now_ms))

    last_incarnation = 0
    while topics := usage_history.list_histories(
        since_ms=start_ms, after=last_incarnation, limit=TOPICS_PER_PAGE
    ):
        incarnations = [topic.incarnation for topic in topics]
        gaps_by_topic = attached_gaps.list_by_topic(incarnations, from_ms=start_ms, now_ms=now_ms)
        days = (
            summarize_day(
                topic, start_ms=start_ms, now_ms=now_ms, gaps=gaps_by_topic.get(topic.incarnation, ())
            )
            for topic in usage_history.rewind_properties(topics, at_ms=start_ms + DAY_MS)
        )

        deletion_times_ms = {topic.incarnation: topic.deleted_at_ms for topic in topics}
        subscriptions = consumer_history.add_up(deletion_times_ms, observed)
        yield [day._replace(subscriptions=subscriptions.get(day.incarnation, ())) for day in days if day]
        last_incarnation = topics[-1].incarnation


def list_topics() -> list[ExistingTopic]:
    return usage_history.list_topics()


def list_resources(topics: Sequence[ExistingTopic], *, now_ms: int) -> list[Resource]:
    """Return everything that can run out, with its present limit but without its history."""
    resources = _list_cluster_resources(now_ms)
    creation_times = usage_history.read_creation_times()

    for tenant, limit_bytes in list_storage_limits(limit_metadata.cache.refresh()).items():
        resources.append(
            Resource(
                kind="tenant_storage",
                tenant=tenant,
                created_at_ms=creation_times.get(tenant),
                limit=limit_bytes,
            )
        )

    for _, path, limit_bytes in quotas.limited_namespaces():
        tenant, _, namespace = path.partition("/")
        resources.append(
            Resource(
                kind="total_storage",
                tenant=tenant,
                namespace=namespace,
                created_at_ms=creation_times.get(path),
                limit=limit_bytes,
            )
        )

    for topic in topics:
        quota = topic.quota
        # A topic that drops its oldest messages is meant to be full.
        if quota.storage_bytes is not None and quota.action == "reject":
            resources.append(
                Resource(
                    kind="storage",
                    tenant=topic.tenant,
                    namespace=topic.namespace,
                    name=topic.name,
                    incarnation=topic.incarnation,
                    limit=quota.storage_bytes,
                )
            )
    return resources


def _list_cluster_resources(now_ms: int) -> list[Resource]:
    recent = list(usage_history.list_sums(from_ms=now_ms - DAY_MS, to_ms=now_ms + 1).values())
    volume_bytes = recent[-1].volume_bytes if recent else None

    # Look back a little, so that a rolling restart does not count as the loss of a node.
    last_steps = [sums.node_limits for sums in recent if sums.node_limits][-3:]
    node_limits = list(max(reversed(last_steps), key=len, default={}).values())

    return [
        Resource(kind="node_cpu", limit=sustainable_cores(node_limits), nodes=len(node_limits) or None),
        Resource(kind="disk", limit=volume_bytes or settings.SCALABLE_DATABASE_BUDGET_BYTES or None),
        Resource(kind="wal", limit=settings.SCALABLE_WAL_BUDGET_BYTES_PER_SECOND or None),
        Resource(kind="commits"),
    ]


def read_capacity_report(location: str) -> CapacityReport:
    """Read a job's output, and apply the rules to it. Raises OSError or msgspec.DecodeError."""
    period = msgspec.json.decode(locations.read_bytes(f"{location}/{PERIOD_FILE}"), type=Period)
    lines = msgspec.json.Decoder(Figures).decode_lines(locations.read_bytes(f"{location}/{FIGURES_FILE}"))

    resources = [line.resource for line in lines if line.resource]
    topics = [line.topic for line in lines if line.topic]
    return build_report(period, resources, topics)
