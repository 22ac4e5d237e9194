"""Measure the load reporter on the samples of a simulated node."""

import sys
import time
from collections.abc import Callable
from pathlib import Path
from uuid import uuid4

import numpy as np
import psutil

from launch.processes.process import ProcessSpec
from scalable.domain.keyspace import KEYSPACE_SIZE
from scalable.domain.load import MINUTE_MS
from scalable.domain.names import TopicName
from scalable.locations import CHECKPOINT
from scalable.services.messages import streams
from scalable.services.topics.lifecycle import create_topic
from scalable.wire.load import (
    MAX_SAMPLES,
    ROLLUP_PARTS,
    KeyCounts,
    Sample,
    SampleMessage,
    encode_sample_message,
)
from tools.bench.harness import Bench, cpu_seconds
from tools.bench.spark_costs.history import KEYS_PER_SEGMENT, topic_name
from tools.bench.spark_costs.jobs import job_environment
from tools.sandbox import LiveNode

SAMPLE_MS = 10_000
SEGMENTS_PER_TOPIC = 4
START_TIMEOUT_SECONDS = 600


class SimulatedNode:
    """Publishes samples to its own topic. The sampled topics do not exist, which spares only the server."""

    def __init__(self, segments: int) -> None:
        self.topic = create_topic(name=TopicName("system", "load", f"samples-{uuid4().hex}"), actor="bench")
        self._segments = segments
        self._random = np.random.default_rng(1)
        self._sequence = 0

    def publish(self) -> None:
        at_ms = time.time_ns() // 1_000_000
        counts = self._random.poisson(300, (self._segments, ROLLUP_PARTS)).tolist()
        samples = [_make_sample(number, parts) for number, parts in enumerate(counts)]

        for start in range(0, len(samples), MAX_SAMPLES):
            message = SampleMessage(
                node="simulated",
                sequence=self._sequence,
                at_ms=at_ms,
                every_ms=SAMPLE_MS,
                complete=start + MAX_SAMPLES >= len(samples),
                samples=samples[start : start + MAX_SAMPLES],
            )
            self._sequence += 1
            streams.append(
                name=self.topic.name,
                incarnation=self.topic.incarnation,
                segment_id=0,
                batches=[encode_sample_message(message)],
                producer="node-simulated",
                admitted=True,
                expiry="close",
            )


def _make_sample(number: int, parts: list[int]) -> Sample:
    topic, segment = divmod(number, SEGMENTS_PER_TOPIC)
    width = KEYSPACE_SIZE // SEGMENTS_PER_TOPIC
    messages = sum(parts)
    keys = {f"customer-{segment * KEYS_PER_SEGMENT + rank}": parts[rank] // 10 + 1 for rank in range(8)}
    return Sample(
        topic=topic_name(topic),
        incarnation=10**6 + topic,
        segment_id=segment,
        interval_ms=SAMPLE_MS,
        every_ms=SAMPLE_MS,
        window_ms=MINUTE_MS,
        msg_in=messages,
        bytes_in=messages * 100,
        msg_out=messages,
        bytes_out=messages * 100,
        parts=parts,
        hash_start=segment * width,
        hash_end=(segment + 1) * width - 1,
        created_at_ms=1,
        active_segments=SEGMENTS_PER_TOPIC,
        hot_keys=KeyCounts(seen=sum(keys.values()) * 2, error=1, counts=keys),
        node_us=messages,
    )


def measure_reporter(bench: Bench, node: LiveNode, checkout: Path, *, segments: int) -> float:
    """Start a checkout's reporter, let it warm up, and return its CPU seconds per minute."""
    source = SimulatedNode(segments)
    home = bench.directory / uuid4().hex
    home.mkdir()
    (home / "token").write_text(node.system_token)
    argv = (
        *(sys.executable, "-m", "spark.streaming.load_report", f"--url={node.url}"),
        *(f"--token-file={home / 'token'}", f"--directory={home}", f"--topic={source.topic.name}"),
    )
    environment = job_environment(checkout, home / "storage")
    reporter = bench.processes.run(
        ProcessSpec(name="spark", argv=argv, environment=environment, directory=checkout)
    )

    def publish_until(condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while not condition():
            if reporter.returncode is not None or time.monotonic() > deadline:
                raise RuntimeError(f"The load reporter made no progress:\n{reporter.log.tail()}")
            source.publish()
            time.sleep((SAMPLE_MS - time.time() * 1000 % SAMPLE_MS) / 1000)

    def publish_for(seconds: float) -> None:
        # Stop halfway between two samples, so that their number does not depend on a millisecond.
        end = time.monotonic() + seconds - SAMPLE_MS / 2000
        publish_until(lambda: time.monotonic() >= end)

    publish_until(lambda: any(home.glob(f"storage/{CHECKPOINT}/*/minutes/commits/0")))
    publish_for(bench.size(60, quick=0))

    tree = psutil.Process(reporter.pid)
    before, started = cpu_seconds(tree), time.monotonic()
    publish_for(bench.size(120, quick=10))
    per_minute = (cpu_seconds(tree) - before) * 60 / (time.monotonic() - started)

    reporter.stop()
    return per_minute
