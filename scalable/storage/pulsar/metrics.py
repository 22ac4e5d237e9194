"""Prometheus metrics for this process's traffic to Pulsar."""

from prometheus_client import Counter, Histogram

WRITTEN_BYTES = Counter("scalable_pulsar_written_bytes", "Bytes that Pulsar confirmed.", registry=None)
WRITE_SECONDS = Histogram(
    "scalable_pulsar_write_seconds",
    "Time until Pulsar confirms a batch.",
    buckets=(0.002, 0.005, 0.01, 0.025, 0.1, 0.5, 2.5),
    registry=None,
)
INLINE_BATCHES = Counter(
    "scalable_pulsar_inline_batches",
    "Batches that stayed in PostgreSQL although their topic uses Pulsar.",
    ["reason"],
    registry=None,
)
READ_BATCHES = Counter("scalable_pulsar_read_batches", "Batches read, by source.", ["source"], registry=None)
ERRORS = Counter("scalable_pulsar_errors", "Failed writes and reads.", ["kind"], registry=None)
ALL = (WRITTEN_BYTES, WRITE_SECONDS, INLINE_BATCHES, READ_BATCHES, ERRORS)

# Prometheus detects the first increase only if the series already exists.
for _kind in ("write", "read", "lost"):
    ERRORS.labels(_kind)
