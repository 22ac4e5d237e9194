"""The CPU time and memory that the Python side of the Spark and Beam readers needs.

A new process reads a backlog of random 100-byte messages with 1,000 keys from one segment, with default
options. The CPU time leaves out its imports. Spark's reader is called as Spark calls it, without a JVM.
Beam's runs a bounded pipeline on Prism. The memory is the Python process's peak, not that of the JVM or of
Prism. This scenario needs Linux and Go.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from launch.processes.process import ROOT
from scalable.client import Producer
from tools.beam import beam_python, start_prism
from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.traffic import Target, temporary_topic

KEYS = 1_000
SDK = """
from scalable.client import Admin, StreamConsumer
subscription = uuid.uuid4().hex
Admin().create_subscription(topic, subscription)
started, count = time.process_time(), 0
with StreamConsumer(None, topic, subscription) as consumer:
    while count < messages:
        count += len(consumer.receive_batch(1_000))
        consumer.acknowledge_all()
"""
SPARK = """
import pandas  # Arrow would import it at its first conversion.
from scalable.spark import ScalableTopicSource
started = time.process_time()
reader = ScalableTopicSource({"topic": topic}).streamReader(None)
start = reader.initialOffset()
tasks = reader.partitions(start, reader.latestOffset(start, reader.getDefaultReadLimit()))
assert sum(len(rows) for task in tasks for rows in reader.read(task)) == messages
"""
BEAM = """
import apache_beam as beam
from apache_beam.testing.util import assert_that, equal_to
from scalable.beam import ReadFromTopic
started = time.process_time()
with beam.Pipeline(argv=sys.argv[1:]) as pipeline:
    count = pipeline | ReadFromTopic(topic, end="latest") | beam.combiners.Count.Globally()
    assert_that(count, equal_to([messages]))
"""
# `getrusage` would include the memory of the parent process.
REPORT = (
    "print(time.process_time() - started, open('/proc/self/status').read().split('VmHWM:')[1].split()[0])"
)


class Cost(NamedTuple):
    rows_per_cpu_second: float
    peak_mb: float


def run(bench: Bench) -> Iterator[Comparison]:
    node, messages = bench.node(), bench.size(200_000, quick=2_000)
    with temporary_topic(node) as small, temporary_topic(node) as large:
        sizes = {small: messages, large: 10 * messages}
        for target, count in sizes.items():
            with Producer(*target) as producer:
                for _ in range(count // KEYS):
                    producer.send_batch([(str(key), os.urandom(100)) for key in range(KEYS)])
        *spark, sdk = bench.interleave(
            "Spark",
            *(partial(_measure, *size, sys.executable, SPARK) for size in sizes.items()),
            partial(_measure, large, sizes[large], sys.executable, SDK),
            warm_up_rounds=0,
        )
        yield Comparison(
            label="Spark reader, rows per CPU-second",
            unit="rows/s",
            sides=("SDK's batch receive", "Spark reader"),
            baseline=[each.rows_per_cpu_second for each in sdk],
            product=[each.rows_per_cpu_second for each in spark[1]],
            required=">= 1",
            goal=">= 4",
        )
        yield _compare_memory("Spark", *spark)
        program = str(beam_python()), BEAM, *start_prism(bench.processes)
        sides = (partial(_measure, *size, *program) for size in sizes.items())
        yield _compare_memory("Beam", *bench.interleave("Beam", *sides, warm_up_rounds=0))


def _measure(target: Target, messages: int, python: str, program: str, *arguments: str) -> Cost:
    source = f"import sys, time, uuid\ntopic, messages = {target.topic!r}, {messages}{program}{REPORT}"
    environment = {**os.environ, "SCALABLE_URL": target.url, "SCALABLE_TOKEN": target.token}
    output = subprocess.check_output([python, "-c", source, *arguments], cwd=ROOT, env=environment)
    cpu_seconds, peak_kib = map(float, output.split()[-2:])
    return Cost(messages / cpu_seconds, peak_kib * 1024 / 1e6)


def _compare_memory(engine: str, small: list[Cost], large: list[Cost]) -> Comparison:
    return Comparison(
        label=f"{engine} reader, peak memory",
        unit="MB",
        sides=("Backlog", "Ten times the backlog"),
        baseline=[each.peak_mb for each in small],
        product=[each.peak_mb for each in large],
        required="<= 1.3",
        goal="<= 1",
    )
