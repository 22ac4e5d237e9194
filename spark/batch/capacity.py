"""Compute the capacity report's figures from the usage history. This is a part of the daily report.

Spark adds up each topic's weeks and finds each resource's daily peaks. The worker that stores the result
applies the rules in `scalable.domain.reports.capacity` to them.
"""

from collections.abc import Mapping, Sequence
from datetime import date, timedelta

import msgspec
import pyarrow as pa
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as sf
from pyspark.sql.pandas.types import from_arrow_schema

from scalable.domain.reports.capacity import (
    CLUSTER_KINDS,
    COMPLETE_SHARE,
    HISTORY_DAYS,
    PERIOD_FILE,
    RESOURCES_FILE,
    USAGE_FILE,
    WEEK,
    ConsumerUsage,
    Day,
    Period,
)
from scalable.domain.reports.usage_history import DAY_MS, USAGE_STEP_MS
from scalable.locations import resolve_location, write_bytes
from spark import usage
from spark.history import check_files, decodes, escape_glob

_TOPIC = ("tenant", "namespace", "name", "incarnation")
_TOTALS = ("messages_in", "bytes_in", "messages_out", "bytes_out", "segment_hours")
_MEASURES = (*_TOTALS, "storage_bytes")
_DAY_FILES = (usage.TOPICS_FILE, usage.STEPS_FILE)


def write_report(session: SparkSession, location: str, *, day: date, created_at_ms: int, output: str) -> bool:
    """Report on the weeks up to `day`. Return False, and write nothing, if that day was not exported."""
    exported = _find_days(location, day)
    if day not in exported:
        return False

    days = tuple(Day(recorded, is_complete=coverage.is_complete) for recorded, coverage in exported.items())
    period = Period(created_at_ms=created_at_ms, days=days)

    folders = [usage.day_location(location, recorded) for recorded in exported]
    recorded_days = _read(session, location, folders, usage.TOPICS_FILE, usage.TOPIC_DAY_SCHEMA)
    steps = _read(session, location, folders, usage.STEPS_FILE, usage.STEP_SCHEMA)
    existing = _read(session, location, [location], usage.TOPICS_FILE, usage.TOPIC_SCHEMA)
    limits = _read(session, location, [location], usage.LIMITS_FILE, usage.LIMIT_SCHEMA)

    topic_days = recorded_days.join(existing.withColumn("exists", sf.lit(True)), list(_TOPIC), "left")

    topics = summarize_usage(topic_days, period, watched=_list_watched_days(exported, period))
    topics = add_subscriptions(topics, topic_days, period)
    topics.write.json(f"{output}/{USAGE_FILE}", mode="overwrite")
    resources = collect_peaks(limits, topic_days, steps, period)
    resources.write.json(f"{output}/{RESOURCES_FILE}", mode="overwrite")
    write_bytes(f"{output}/{PERIOD_FILE}", msgspec.json.encode(period))
    return True


def _find_days(location: str, last: date) -> dict[date, usage.Coverage]:
    """Return the exported days of the report, oldest first. A day with a corrupt file counts as missing."""
    first = last - timedelta(days=HISTORY_DAYS - 1)
    exported = {}
    for day in usage.list_days(location):
        if not first <= day <= last:
            continue
        if coverage := usage.read_coverage(location, day):
            exported[day] = coverage

    # These files are small enough to decode them all, instead of repeating the job after a failure.
    files, directory = resolve_location(location)
    paths = [f"{usage.day_location(directory, day)}/{name}" for day in exported for name in _DAY_FILES]
    corrupt_folders = {name.partition("/")[0] for name in check_files(files, paths, decodes).unreadable}
    return {day: coverage for day, coverage in exported.items() if f"day={day}" not in corrupt_folders}


def _read(
    session: SparkSession, base: str, folders: Sequence[str], name: str, schema: pa.Schema
) -> DataFrame:
    """Read the file of this name in each folder. A day's folder adds the column `day`."""
    reader = session.read.schema(from_arrow_schema(schema)).options(
        basePath=base, ignoreCorruptFiles=False, ignoreMissingFiles=False
    )
    return reader.parquet(*(escape_glob(f"{folder}/{name}") for folder in folders))


def _list_watched_days(exported: Mapping[date, usage.Coverage], period: Period) -> list[date]:
    """Return the complete days since the last day of which some traffic may be missing from the history."""
    first = period.last_day
    while True:
        previous_day = exported.get(first - timedelta(days=1))
        if previous_day is None or not previous_day.is_over:
            break
        first -= timedelta(days=1)

    return [day for day in period.complete_days if day >= first]


# Who uses what


def summarize_usage(topic_days: DataFrame, period: Period, *, watched: Sequence[date]) -> DataFrame:
    """Return a `TopicUsage` for each existing topic, and one for the deleted topics of each namespace."""
    exists = sf.col("exists")
    owned = topic_days.withColumns(
        {
            "name": sf.when(exists, sf.col("name")),
            "incarnation": sf.when(exists, sf.col("incarnation")),
            "storage_bytes": sf.element_at("hourly_storage_bytes", -1),
        }
    )
    # Both aggregations can use this one shuffle.
    days = (
        owned.repartition(*_TOPIC)
        .groupBy(*_TOPIC, "day")
        .agg(
            *(sf.sum(name).alias(name) for name in _MEASURES),
            *(sf.min(name).alias(name) for name in ("created_at_ms", "is_watched", "is_replicated")),
            sf.max("is_incomplete").alias("is_incomplete"),  # It is null in the files of version 0.6.
        )
    )

    was_written = sf.col("messages_in") > 0
    # The consumers of a replicated topic may run on a peer.
    was_read = (sf.col("messages_out") > 0) | (was_written & sf.col("is_replicated"))
    compared = period.compared_days
    return days.groupBy(*_TOPIC).agg(
        sf.min("created_at_ms").alias("created_at_ms"),
        _add_up(period.week).alias("week"),
        _add_up(compared).alias("compared_week"),
        _add_up([day - WEEK for day in compared]).alias("previous_week"),
        sf.sort_array(sf.collect_list(sf.struct("day", *_MEASURES))).alias("days"),
        _count_days_since(was_written | was_read, watched).alias("idle_days"),
        _count_days_since(was_read, watched).alias("unread_days"),
        sf.sort_array(sf.collect_list(sf.when(sf.col("is_incomplete"), sf.col("day")))).alias(
            "incomplete_days"
        ),
    )


def add_subscriptions(topics: DataFrame, topic_days: DataFrame, period: Period) -> DataFrame:
    """Give each `TopicUsage` its `subscriptions`. The days that version 0.8 or older exported have none."""
    week_days = topic_days.where(sf.col("day").isin(period.week))
    days = week_days.select("tenant", "namespace", "incarnation", "exists", sf.inline("subscriptions"))
    weeks = days.groupBy("tenant", "namespace", "incarnation", "exists", "name").agg(
        sf.sum("consumer_hours").alias("consumer_hours"),
        sf.sum("observed_hours").alias("observed_hours"),
        sf.max("peak_consumers").alias("peak_consumers"),
    )

    # The deleted topics of a namespace share one row, which has no incarnation.
    owner = _key("tenant", "namespace", sf.when(sf.col("exists"), sf.col("incarnation")))
    subscription = sf.struct(*ConsumerUsage.__struct_fields__)
    lists = (
        weeks.where(sf.col("peak_consumers") > 0)
        .groupBy(owner.alias("owner"))
        .agg(sf.sort_array(sf.collect_list(subscription)).alias("subscriptions"))
    )

    keyed = topics.withColumn("owner", _key("tenant", "namespace", "incarnation"))
    return keyed.join(lists, "owner", "left").drop("owner")


def _add_up(days: Sequence[date]) -> Column:
    """Aggregate a topic's days into a `Usage`. A sum of no days is null, and so is left out of the JSON."""
    day = sf.col("day")
    totals = [sf.sum(sf.when(day.isin(days), sf.col(name))).alias(name) for name in _TOTALS]
    last_size = sf.sum(sf.when(day.isin(days[-1:]), sf.col("storage_bytes")))
    return sf.struct(*totals, last_size.alias("storage_bytes"))


def _count_days_since(happened: Column, watched: Sequence[date]) -> Column:
    """Count the watched days since something last happened to the topic, or may have happened."""
    day = sf.col("day")
    last_day = sf.max(sf.when(happened | ~sf.col("is_watched"), day))
    watched_days = sf.collect_list(sf.when(day.isin(watched) & sf.col("incarnation").isNotNull(), day))
    return sf.size(sf.filter(watched_days, lambda watched_day: last_day.isNull() | (watched_day > last_day)))


# What runs out first


def collect_peaks(limits: DataFrame, topic_days: DataFrame, steps: DataFrame, period: Period) -> DataFrame:
    """Return a `Resource` for each limit."""
    keyed = limits.withColumn("key", _key("kind", "tenant", "namespace", "incarnation"))
    owners = keyed.select("key", sf.col("created_at_ms").alias("owner_created_at_ms"))
    peaks = _find_cluster_peaks(steps).unionByName(
        _find_quota_peaks(topic_days, owners), allowMissingColumns=True
    )

    day = sf.col("day")
    is_complete = day.isin(period.complete_days) & sf.col("is_measured")
    peak = sf.struct("day", "value", is_complete.alias("is_complete"))
    series = peaks.groupBy("key").agg(
        sf.sort_array(sf.collect_list(peak)).alias("peaks"),
        sf.max(sf.when(day.isin(period.week), sf.col("busiest"))).alias("busiest"),
    )
    return keyed.join(series, "key", "left").select(*limits.columns, "peaks", "busiest.*")


def _key(*parts: str | Column) -> Column:
    """Identify a resource by its kind and its owner. Null parts are left out."""
    return sf.concat_ws("/", *parts)


def _find_cluster_peaks(steps: DataFrame) -> DataFrame:
    values = steps.unpivot(["day", "busiest_node", "busiest_node_ratio"], list(CLUSTER_KINDS), "key", "value")
    busiest = sf.when(sf.col("key") == "node_cpu", sf.struct("busiest_node_ratio", "busiest_node"))
    return (
        values.where(sf.col("value").isNotNull())
        .groupBy("key", "day")
        .agg(
            sf.max("value").alias("value"),
            # The topics' history can be complete although the nodes' is not, as on the day of an upgrade.
            (sf.count("*") * USAGE_STEP_MS >= COMPLETE_SHARE * DAY_MS).alias("is_measured"),
            sf.max(busiest).alias("busiest"),
        )
    )


def _find_quota_peaks(topic_days: DataFrame, owners: DataFrame) -> DataFrame:
    """Add up the sizes under each quota by the hour, because its topics can peak at different times."""
    quotas = sf.array(
        _key(sf.lit("tenant_storage"), "tenant"),
        _key(sf.lit("total_storage"), "tenant", "namespace"),
        _key(sf.lit("storage"), "tenant", "namespace", "incarnation"),
    )
    named = topic_days.withColumn("key", sf.explode(quotas)).join(owners, "key")

    # A deleted topic that is older than its tenant or namespace belonged to an earlier one of the same name.
    limited = named.where(sf.col("exists") | (sf.col("created_at_ms") >= sf.col("owner_created_at_ms")))

    hours = limited.select("key", "day", sf.posexplode("hourly_storage_bytes").alias("hour", "size_bytes"))
    sizes = hours.groupBy("key", "day", "hour").agg(sf.sum("size_bytes").alias("size_bytes"))
    return sizes.groupBy("key", "day").agg(
        sf.max("size_bytes").cast("double").alias("value"), sf.lit(True).alias("is_measured")
    )
