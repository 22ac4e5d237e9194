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
    FIGURES_FILE,
    HISTORY_DAYS,
    PERIOD_FILE,
    WEEK,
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

    present = sf.broadcast(existing.withColumn("exists", sf.lit(True)))
    topic_days = recorded_days.join(present, list(_TOPIC), "left")
    topics = summarize_usage(topic_days, period, watched=_list_watched_days(exported, period))
    resources = collect_peaks(limits, topic_days, steps, period)

    # On little data, a query costs mostly its planning and its stages. So both results share one query.
    lines = _to_lines(topics, "topic").union(_to_lines(resources, "resource"))
    lines.write.mode("overwrite").text(f"{output}/{FIGURES_FILE}")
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


def _to_lines(rows: DataFrame, field: str) -> DataFrame:
    """Encode each row as that field of a `Figures`."""
    return rows.select(sf.to_json(sf.struct(sf.struct(*rows.columns).alias(field))))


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
    # Each day yields a row for itself, and one without a `day` for each of its subscriptions in the week.
    exists, day, subscription = sf.col("exists"), sf.col("day"), sf.col("subscription")
    subscriptions = sf.when(day.isin(period.week), sf.col("subscriptions"))
    parts = sf.concat(sf.array(sf.lit(None)), sf.coalesce(subscriptions, sf.array()))
    rows = topic_days.withColumn("subscription", sf.explode(parts)).withColumns(
        {
            "name": sf.when(exists, sf.col("name")),
            "incarnation": sf.when(exists, sf.col("incarnation")),
            "storage_bytes": sf.element_at("hourly_storage_bytes", -1),
            "day": sf.when(subscription.isNull(), day),
            "subscription_name": subscription["name"],
            # The subscriptions of two deleted topics stay apart, because each has its own peak.
            "subscribed": sf.when(subscription.isNotNull(), sf.col("incarnation")),
        }
    )

    consumer_usage = sf.struct(
        sf.col("subscription_name").alias("name"),
        sf.sum("subscription.consumer_hours").alias("consumer_hours"),
        sf.sum("subscription.observed_hours").alias("observed_hours"),
        sf.max("subscription.peak_consumers").alias("peak_consumers"),
    )
    # Both aggregations can use this one shuffle.
    days = (
        rows.repartition(*_TOPIC)
        .groupBy(*_TOPIC, "day", "subscribed", "subscription_name")
        .agg(
            *(sf.sum(name).alias(name) for name in _MEASURES),
            *(sf.min(name).alias(name) for name in ("created_at_ms", "is_watched", "is_replicated")),
            sf.max("is_incomplete").alias("is_incomplete"),  # It is null in the files of version 0.6.
            consumer_usage.alias("consumers"),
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
        _list_sorted(sf.struct("day", *_MEASURES), where=day.isNotNull()).alias("days"),
        _count_days_since(was_written | was_read, watched).alias("idle_days"),
        _count_days_since(was_read, watched).alias("unread_days"),
        _list_sorted(day, where=sf.col("is_incomplete")).alias("incomplete_days"),
        _list_sorted(sf.col("consumers"), where=sf.col("consumers.peak_consumers") > 0).alias(
            "subscriptions"
        ),
    )


def _list_sorted(value: Column, *, where: Column) -> Column:
    return sf.sort_array(sf.collect_list(sf.when(where, value)))


def _add_up(days: Sequence[date]) -> Column:
    """Aggregate a topic's days into a `Usage`. A sum of no days is null, and so is left out of the JSON."""
    day = sf.col("day")
    is_included = day.isin(days)  # Built once, because each date takes several calls to the JVM.
    totals = [sf.sum(sf.when(is_included, sf.col(name))).alias(name) for name in _TOTALS]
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

    # The limits come along as rows without a day, which saves the stages of a join.
    rows = (
        _list_cluster_steps(steps)
        .unionByName(_list_quota_hours(topic_days, owners), allowMissingColumns=True)
        .unionByName(keyed.select("key", sf.struct(*limits.columns).alias("limit")), allowMissingColumns=True)
    )
    # The topics under a quota can peak at different times, so their sizes are added up by the hour.
    day = sf.col("day")
    by_step = rows.groupBy("key", "day", "step").agg(
        sf.sum("value").alias("value"), sf.max("busiest").alias("busiest"), sf.max("limit").alias("limit")
    )

    # The topics' history can be complete although the nodes' is not, as on the day of an upgrade.
    has_enough_steps = sf.count("*") * USAGE_STEP_MS >= COMPLETE_SHARE * DAY_MS
    is_measured = has_enough_steps | ~sf.col("key").isin(list(CLUSTER_KINDS))
    by_day = (
        by_step.repartition("key")
        .groupBy("key", "day")
        .agg(
            *(sf.max(name).alias(name) for name in ("value", "busiest", "limit")),
            (day.isin(period.complete_days) & is_measured).alias("is_complete"),
        )
    )

    resources = by_day.groupBy("key").agg(
        sf.max("limit").alias("limit"),
        _list_sorted(sf.struct("day", "value", "is_complete"), where=day.isNotNull()).alias("peaks"),
        sf.max(sf.when(day.isin(period.week), sf.col("busiest"))).alias("busiest"),
    )
    return resources.where(sf.col("limit").isNotNull()).select("limit.*", "peaks", "busiest.*")


def _key(*parts: str | Column) -> Column:
    """Identify a resource by its kind and its owner. Null parts are left out."""
    return sf.concat_ws("/", *parts)


def _list_cluster_steps(steps: DataFrame) -> DataFrame:
    kept = ("day", "start_ms", "busiest_node", "busiest_node_ratio")
    values = steps.unpivot(kept, list(CLUSTER_KINDS), "key", "value").where(sf.col("value").isNotNull())
    busiest = sf.when(sf.col("key") == "node_cpu", sf.struct("busiest_node_ratio", "busiest_node"))
    return values.select("key", "day", sf.col("start_ms").alias("step"), "value", busiest.alias("busiest"))


def _list_quota_hours(topic_days: DataFrame, owners: DataFrame) -> DataFrame:
    """Return each topic's hourly sizes under each of its quotas."""
    quotas = sf.array(
        _key(sf.lit("tenant_storage"), "tenant"),
        _key(sf.lit("total_storage"), "tenant", "namespace"),
        _key(sf.lit("storage"), "tenant", "namespace", "incarnation"),
    )
    named = topic_days.withColumn("key", sf.explode(quotas)).join(sf.broadcast(owners), "key")

    # A deleted topic that is older than its tenant or namespace belonged to an earlier one of the same name.
    limited = named.where(sf.col("exists") | (sf.col("created_at_ms") >= sf.col("owner_created_at_ms")))
    return limited.select("key", "day", sf.posexplode("hourly_storage_bytes").alias("step", "value"))
