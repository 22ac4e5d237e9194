"""A Spark session and synthetic load history for the Spark scenarios."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pyarrow as pa
from pyspark.sql import SparkSession

from launch.java import java_environment
from spark.session import make_session

MINUTES, SEGMENTS = 1_440, 8
MINUTE_MS = 60_000
RATE = 4_000.0


@contextmanager
def spark(**settings: str) -> Iterator[SparkSession]:
    """Start Spark on two cores with JVM options suited to large jobs."""
    os.environ.update(java_environment())
    large = {"spark.driver.memory": "2g", "spark.driver.extraJavaOptions": "-XX:+UseParallelGC"}
    fixed_plans = {"spark.sql.adaptive.enabled": "false", "spark.sql.shuffle.partitions": "1"}
    configuration = {**large, **fixed_plans, **settings}
    with tempfile.TemporaryDirectory() as directory:
        session = make_session(
            name="bench", master="local[2]", directory=Path(directory), configuration=configuration
        )
        try:
            yield session
        finally:
            session.stop()


def history(first_topic: int, topics: int) -> pa.Table:
    """Generate one day of load history: a sine wave with noise for each topic."""
    random = np.random.default_rng(first_topic)
    topic, minute, segment = (
        axis.ravel() for axis in np.indices((topics, MINUTES, SEGMENTS), dtype=np.int64)
    )
    wave = 1 + np.sin(2 * np.pi * minute / MINUTES + first_topic + topic)
    names = pa.array([f"topic://public/default/t{first_topic + number}" for number in range(topics)])
    return pa.table(
        {
            "topic": names.take(pa.array(topic)),
            "incarnation": first_topic + topic,
            "segment_id": segment,
            "minute_ms": minute * MINUTE_MS,
            "observed_ms": np.full(len(topic), MINUTE_MS, dtype=np.int32),
            "msg_rate_in": np.round(RATE * wave * random.uniform(0.5, 1.5, len(topic))),
            "msg_rate_out": np.round(RATE * wave),
            "active_segments": np.full(len(topic), SEGMENTS, dtype=np.int32),
        }
    )
