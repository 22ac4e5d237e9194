"""Parse and validate the nodes' sample messages in Spark SQL. The format is in docs/reference/spark.md."""

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as sf

from scalable.domain.keyspace import KEYSPACE_SIZE
from scalable.domain.load import HOT_KEYS_CAPACITY
from scalable.domain.names import MAX_NAME_LENGTH
from scalable.wire.load import MAX_TIME_MS, ROLLUP_PARTS

MAX_INTERVAL_MS = 3_600_000
MAX_WINDOW_MS = 86_400_000
MAX_COUNT = 2**53
"""The largest count that a float holds exactly."""
COUNTS = ("msgIn", "bytesIn", "msgOut", "bytesOut")

_SCHEMA = (
    "node string, sequence bigint, atMs bigint, everyMs bigint, complete boolean,"
    " samples array<struct<topic string, incarnation bigint, segmentId bigint, intervalMs bigint,"
    " everyMs bigint, windowMs bigint, msgIn bigint, bytesIn bigint, msgOut bigint, bytesOut bigint,"
    " hashStart int, hashEnd int, activeSegments int, createdAtMs bigint, nodeUs bigint,"
    " parts array<bigint>, hotKeys struct<seen bigint, error bigint, counts map<string, bigint>>>>"
)
_NAME = rf"[^/\p{{Cntrl}}]{{1,{MAX_NAME_LENGTH}}}"
_TOPIC = rf"\Atopic://{_NAME}/{_NAME}/{_NAME}\z"
_OFFSET_BITS = 48


def parse_messages(records: DataFrame) -> DataFrame:
    """Return one row per record of the topic source, with the fields of its JSON value.

    `message` identifies the record. `wellFormed` is false if the message's own fields are invalid. Its
    samples are checked separately, by `is_valid_sample`.
    """
    message = sf.shiftleft("segment_id", _OFFSET_BITS) + sf.col("offset")
    # A generator keeps the optimizer from copying `from_json` into every filter that uses its result.
    fields = sf.inline(sf.array(sf.from_json(sf.col("value").cast("string"), _SCHEMA)))

    valid = sf.length("node").between(1, MAX_NAME_LENGTH) & (sf.col("sequence") >= 0)
    valid &= sf.col("atMs").between(1, MAX_TIME_MS) & (sf.col("everyMs") > 0)
    valid &= sf.col("complete").isNotNull() & sf.col("samples").isNotNull()
    return records.select(message.alias("message"), fields).withColumn("wellFormed", valid.eqNullSafe(True))


def is_valid_sample(sample: Column, *, at_ms: Column) -> Column:
    """Match the samples that follow the format. The result is never null."""
    valid = sample["topic"].rlike(_TOPIC) & (sample["incarnation"] >= 0) & (sample["segmentId"] >= 0)
    valid &= sample["intervalMs"].between(1, MAX_INTERVAL_MS) & (sample["intervalMs"] <= at_ms)
    valid &= sample["everyMs"].between(1, MAX_INTERVAL_MS) & sample["windowMs"].between(1, MAX_WINDOW_MS)
    valid &= _are_counts(sf.array(*(sample[name] for name in COUNTS)))
    valid &= (sf.size(sample["parts"]) == ROLLUP_PARTS) & _are_counts(sample["parts"])
    valid &= sample["nodeUs"].isNull() | sample["nodeUs"].between(0, MAX_COUNT)

    start, end = sample["hashStart"], sample["hashEnd"]
    valid &= (start.isNull() & end.isNull()) | (start.between(0, end) & (end < KEYSPACE_SIZE))

    keys = sample["hotKeys"]
    key_counts = sf.concat(sf.array(keys["seen"], keys["error"]), sf.map_values(keys["counts"]))
    valid &= keys.isNull() | ((sf.size(keys["counts"]) <= HOT_KEYS_CAPACITY) & _are_counts(key_counts))
    return valid.eqNullSafe(True)


def _are_counts(numbers: Column) -> Column:
    # Spark generates no code for `forall`. `array_contains` returns null if the array has a null.
    return (
        (sf.array_min(numbers) >= 0) & (sf.array_max(numbers) <= MAX_COUNT) & ~sf.array_contains(numbers, -1)
    )
