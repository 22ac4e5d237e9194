"""Generate what the nightly jobs read: a day of load history, the policies and a month of usage."""

from datetime import UTC, date, datetime, time
from pathlib import Path

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from scalable.domain.autoscale.policy import resolve
from scalable.domain.keyspace import KEYSPACE_SIZE
from scalable.domain.load import MINUTE_MS, ThresholdPeriod
from scalable.domain.reports.advice import ExportedTopic, PolicyExport, PolicyGroup
from scalable.estimation import Floats
from scalable.locations import HISTORY
from scalable.wire.load import ROLLUP_PARTS
from spark.history import SCHEMA
from spark.streaming.rollups import MAX_HOT_KEYS
from tools.usage_history import TOPICS, write_month

DAY = date(2026, 12, 1)
START_MS = int(datetime.combine(DAY, time(), UTC).timestamp() * 1000)
DAY_MINUTES = 1_440
POLICIES = "policies.json"
OVERLOADED_EVERY = 50
"""One topic in this many has an overload at noon, and so is replayed for advice."""
OVERLOAD_RATE = 30_000.0
KEYS_PER_SEGMENT = 4 * MAX_HOT_KEYS


def topic_name(number: int) -> str:
    return f"topic://tenant-{number % 10}/team/topic-{number}"


def write_storage(storage: Path, *, topics: int, segments_per_topic: int, minutes: int) -> None:
    """Write a history file for each minute, as the load reporter does."""
    folder = storage / HISTORY / f"day={DAY}"
    folder.mkdir(parents=True)
    random = np.random.default_rng(1)
    usual_rates = random.uniform(50, 3_000, topics * segments_per_topic)
    is_overloaded = np.repeat(np.arange(topics) % OVERLOADED_EVERY == 0, segments_per_topic)
    overload = range(minutes // 2, minutes // 2 + max(3, minutes // 48))

    for minute in range(minutes):
        daily_cycle = 1 + 0.5 * np.sin(minute / DAY_MINUTES * 2 * np.pi)
        rates = usual_rates * daily_cycle * random.uniform(0.9, 1.1, len(usual_rates))
        if minute in overload:
            rates[is_overloaded] = OVERLOAD_RATE

        rows = _make_rows(random, rates, segments_per_topic, START_MS + minute * MINUTE_MS)
        pq.write_table(rows, folder / f"{minute:04}.parquet", compression="zstd", use_dictionary=["topic"])

    (storage / POLICIES).write_bytes(msgspec.json.encode(_export_policies(topics, segments_per_topic)))
    write_month(str(storage), last_day=DAY, extra_topics=max(0, topics - len(TOPICS)))


def _make_rows(random: np.random.Generator, rates: Floats, per_topic: int, minute_ms: int) -> pa.Table:
    count = len(rates)
    topic, segment = np.divmod(np.arange(count), per_topic)
    width = KEYSPACE_SIZE // per_topic
    means = (rates[:, None] / ROLLUP_PARTS * random.uniform(0.8, 1.2, (count, ROLLUP_PARTS))).ravel()

    ranks = np.arange(MAX_HOT_KEYS)
    key_ids = segment[:, None] * KEYS_PER_SEGMENT + ranks * 4 + random.integers(0, 4, (count, MAX_HOT_KEYS))
    key_names = pa.array([f"customer-{number}" for number in range(KEYS_PER_SEGMENT * per_topic)])
    key_counts = 400 // (ranks + 1) + random.integers(0, 9, (count, MAX_HOT_KEYS))
    keys = pa.StructArray.from_arrays([key_names.take(key_ids.ravel()), key_counts.ravel()], ["key", "count"])

    def to_lists(values: Floats | pa.Array) -> pa.ListArray:
        return pa.ListArray.from_arrays(np.arange(count + 1) * (len(values) // count), values)

    constants = {"minute_ms": minute_ms, "observed_ms": MINUTE_MS, "active_segments": per_topic}
    constants |= {"keys_seen": 4_000, "keys_error": 20}
    columns = {
        "topic": list(map(topic_name, topic.tolist())),
        "incarnation": topic + 1,
        "segment_id": segment,
        "msg_rate_in": rates,
        "bytes_rate_in": rates * 100,
        "msg_rate_out": rates * 0.99,
        "bytes_rate_out": rates * 99,
        "mean": to_lists(means),
        "max": to_lists(means * 1.3),
        "hot_keys": to_lists(keys),
        "hash_start": segment * width,
        "hash_end": (segment + 1) * width - 1,
        **{name: np.full(count, value) for name, value in constants.items()},
    }
    return pa.table(columns).select(SCHEMA.names).cast(SCHEMA)


def _export_policies(topics: int, segments: int) -> PolicyExport:
    policy = resolve().policy
    exported = [
        ExportedTopic(
            topic=topic_name(number), incarnation=number + 1, segments=segments, created_at_ms=START_MS
        )
        for number in range(topics)
    ]
    periods = [ThresholdPeriod(START_MS, tuple(policy.split_thresholds.values()))]
    return PolicyExport(
        groups=(PolicyGroup(policy.to_json(), exported),),
        past_thresholds={topic.incarnation: periods for topic in exported},
    )
