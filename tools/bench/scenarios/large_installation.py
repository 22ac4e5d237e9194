"""The whole control loop with 1,000 and 10,000 topics: its cost, and whether urgent things go first.

One node, one worker, beat, the Spark load reporter and Prometheus run with their defaults. The topics are
spread over 100 namespaces of ten tenants, and have one subscription each. At both sizes, 300 have a consumer
and get a message every 30 seconds, and 300 have an abandoned backlog. The others are empty, and have the
schedules of topics that have been idle for a day.

* **Costs** are the CPU time of all servers except Prometheus and Valkey, in three rounds of a minute. The
  installation grows from one size to the other, so these rounds are not interleaved.
* **Limits.** Every namespace then gets a TTL of seven days and a backlog quota of 10 GiB.
* **Outage.** The load reporter is stopped until every topic's load is stale, and is started again.
* **Alerts.** One more subscription starts to lag, and the nightly report finds a filling disk in five weeks
  of generated usage. Prometheus evaluates the shipped rules.
* **Overload.** A topic starts to receive 30,000 messages a second, three times. In three more rounds, a
  scaling window that raises 1,000 topics of another tenant to four segments opens at the same moment.
  The time depends on when the node takes its next load sample. The rounds of both kinds therefore start at
  the same points of the sampling interval: at its beginning, after a third and after two thirds.
"""

import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count, cycle
from threading import Event
from typing import NamedTuple

import psutil
from django.conf import settings

from launch.java import java_environment
from launch.processes.process import ManagedProcess, ProcessSpec
from scalable.client import Admin, Producer
from scalable.domain.limits import GIB
from scalable.domain.load import stale_after_seconds
from scalable.domain.names import NamespaceName
from scalable.metadata.clock import database_now
from scalable.models import Decision, Evaluation, Operation, Problem
from tools.bench import installation
from tools.bench.cpu_time import CpuMeter
from tools.bench.fleet import Fleet, paced
from tools.bench.harness import Bench, cpu_seconds
from tools.bench.installation import NAMESPACES, NAMESPACES_PER_TENANT, Prometheus, wait_until
from tools.bench.results import Comparison
from tools.bench.traffic import SUBSCRIPTION
from tools.sandbox import LiveNode
from tools.usage_history import write_month

ROUNDS = 3
RATE_WINDOW_SECONDS = 60
SAMPLE_INTERVAL_SECONDS = 10
WEEK_SECONDS = 7 * 24 * 3600
HOT_BATCH = [(f"key-{number}", b"x" * 10) for number in range(3_000)]
HOT_BATCHES_PER_SECOND = 10
ALERT_SECONDS = 180
REPORTER_START_SECONDS = 300
JOB_TIMEOUT_SECONDS = 3_600


class Cost(NamedTuple):
    """The CPU times are in seconds per minute."""

    total_seconds: float
    worker_seconds: float
    evaluations_per_second: float


class Split(NamedTuple):
    seconds: float
    others_ahead: int


def run(bench: Bench) -> Iterator[Comparison]:
    os.environ.update(java_environment())
    bench.rounds = bench.size(ROUNDS, quick=1)
    bench.round_seconds = bench.size(60, quick=10)
    busy, small, large = bench.size((300, 1_000, 10_000), quick=(10, 100, 300))

    bench.begin(f"creating {small:,} topics")
    installation.create_namespaces()
    trickling = installation.add_topics("trickling", range(busy))
    abandoned = installation.add_topics("abandoned", range(busy))
    installation.add_topics("idle", range(2 * busy, small))

    with Fleet() as fleet:
        node = bench.node()
        prometheus = Prometheus(bench, node)
        worker = bench.start_background_tasks()

        with Admin(node.url, node.admin_token) as admin, installation.trickle(node, fleet, trickling):
            for topic in abandoned:
                admin.publish_messages(topic, [{"value": "x" * 100}] * 100)
            reporter = start_reporter(bench, node, admin)
            wait_until(lambda: Problem.objects.filter(kind="lag").count() >= busy, "the lag problems")
            small_costs = measure_costs(bench, worker)

            bench.begin(f"growing to {large:,} topics")
            installation.add_topics("idle", range(small, large))
            large_costs = measure_costs(bench, worker)
            yield from compare_sizes(
                small_costs, large_costs, sides=(f"{small:,} topics", f"{large:,} topics")
            )

            bench.begin("limits")
            for path in NAMESPACES:
                namespace = NamespaceName(*path.split("/"))
                admin.set_quota(namespace, message_ttl_seconds=WEEK_SECONDS, backlog_bytes=10 * GIB)
            yield compare_limits(large_costs, measure_costs(bench, worker))

            bench.begin("outage")
            yield measure_outage(bench, node, admin, reporter)

            bench.begin("alerts")
            yield check_alerts(admin, prometheus)

            bench.begin("overload")
            yield from compare_overloads(bench, node, admin, window_topics=large // installation.TENANTS)


# Costs


def start_reporter(bench: Bench, node: LiveNode, admin: Admin) -> ManagedProcess:
    token_file = bench.directory / "token"
    token_file.write_text(node.system_token)
    argv = (
        *(sys.executable, "-m", "spark.streaming.load_report", f"--url={node.url}"),
        *(f"--token-file={token_file}", f"--directory={bench.directory / 'reporter'}"),
    )
    environment = {**java_environment(), "SCALABLE_SPARK_STORAGE": settings.SCALABLE_SPARK_STORAGE}
    reporter = bench.processes.run(ProcessSpec(name="spark", argv=argv, environment=environment))

    deadline = time.monotonic() + REPORTER_START_SECONDS
    while len(admin.get_health()["pipeline"]) < 2:  # Both queries must have run.
        if time.monotonic() > deadline:
            raise RuntimeError(f"The load reporter made no progress:\n{reporter.log.tail()}")
        time.sleep(1)
    return reporter


def wait_for_job(admin: Admin, job_id: str, meter: CpuMeter) -> None:
    meter.wait(lambda: admin.get_job(job_id)["endedAtMs"] is not None, timeout_seconds=JOB_TIMEOUT_SECONDS)
    job = admin.get_job(job_id)
    if job["state"] != "SUCCEEDED":
        raise RuntimeError(f"The {job['kind']} job failed: {job['error']}")


def measure_costs(bench: Bench, worker: ManagedProcess) -> list[Cost]:
    installation.wait_until_caught_up()
    # Let the rates settle, and the first reactions to the last change end.
    time.sleep(bench.round_seconds)
    installation.age_idle_topics()

    servers = [process.pid for process in bench.processes.processes if process.spec.name != "prometheus"]
    (costs,) = bench.interleave(
        "costs", partial(measure_cost, servers, worker, seconds=bench.round_seconds), warm_up_rounds=0
    )
    return costs


def measure_cost(servers: Sequence[int], worker: ManagedProcess, *, seconds: float) -> Cost:
    meter, worker_process = CpuMeter(*servers), psutil.Process(worker.pid)
    worker_seconds, started = cpu_seconds(worker_process), time.monotonic()

    # Only a topic's last evaluation is stored, and a topic is evaluated at most once a second.
    evaluations: set[tuple[int, datetime | None]] = set()
    recent = Evaluation.objects.filter(evaluated_at__gt=database_now())
    for _ in paced(range(round(seconds)), per_second=1):
        evaluations.update(recent.values_list("topic_id", "evaluated_at"))

    elapsed_seconds = time.monotonic() - started
    return Cost(
        total_seconds=meter.seconds * 60 / elapsed_seconds,
        worker_seconds=(cpu_seconds(worker_process) - worker_seconds) * 60 / elapsed_seconds,
        evaluations_per_second=len(evaluations) / elapsed_seconds,
    )


def compare_sizes(
    small: Sequence[Cost], large: Sequence[Cost], *, sides: tuple[str, str]
) -> Iterator[Comparison]:
    yield Comparison(
        label="CPU time per minute, with equal traffic",
        unit="s",
        sides=sides,
        baseline=[cost.total_seconds for cost in small],
        product=[cost.total_seconds for cost in large],
        required="<= 1.2",
        goal="<= 1.05",
    )
    yield Comparison(
        label="Evaluations per second",
        unit="",
        product=[cost.evaluations_per_second for cost in large],
        required="<= 8",
        goal="<= 3",
    )


def compare_limits(unlimited: Sequence[Cost], limited: Sequence[Cost]) -> Comparison:
    return Comparison(
        label="The worker's CPU time per minute",
        unit="s",
        sides=("No limits", "TTL and quota"),
        baseline=[cost.worker_seconds for cost in unlimited],
        product=[cost.worker_seconds for cost in limited],
        required="<= 1.2",
        goal="<= 1.05",
    )


# Failures


def measure_outage(bench: Bench, node: LiveNode, admin: Admin, reporter: ManagedProcess) -> Comparison:
    decisions = Decision.objects.filter(at__gt=database_now())

    reporter.stop()
    time.sleep(stale_after_seconds(RATE_WINDOW_SECONDS) + 10)
    installation.wait_until_caught_up()

    start_reporter(bench, node, admin)
    wait_until(lambda: admin.get_loads(f"{NAMESPACES[0]}/trickling-0")["known"], "fresh load reports")
    time.sleep(10)
    installation.wait_until_caught_up()

    return Comparison(
        label="Decisions written for one outage of the reporter",
        unit="",
        product=[decisions.count()],
        required="<= 3000",
        goal="<= 100",
    )


def check_alerts(admin: Admin, prometheus: Prometheus) -> Comparison:
    topic = f"{NAMESPACES[0]}/new-lag"
    admin.create_topic(topic)
    admin.create_subscription(topic, SUBSCRIPTION)
    admin.publish_messages(topic, [{"value": "waiting"}])

    yesterday = datetime.now(UTC).date() - timedelta(days=1)
    write_month(settings.SCALABLE_SPARK_STORAGE, last_day=yesterday)
    wait_for_job(admin, admin.start_job("daily_report", {"day": str(yesterday)})["jobId"], CpuMeter())

    expected = (
        {"alertname": "ScalableSubscriptionLagging", "resource": topic},
        {"alertname": "ScalableCapacityRunningOut", "subject": "outlook/disk"},
    )

    def count_missing() -> int:
        return sum(not prometheus.has_alert(**labels) for labels in expected)

    with suppress(TimeoutError):
        wait_until(lambda: not count_missing(), "the alerts", timeout_seconds=ALERT_SECONDS)
    return Comparison(
        label="Alerts missing for a new lag and a filling disk",
        unit="",
        product=[count_missing()],
        required="<= 0",
        correctness=True,
        note=f"{Problem.objects.count():,} problems were open.",
    )


# Overload


def compare_overloads(
    bench: Bench, node: LiveNode, admin: Admin, *, window_topics: int
) -> Iterator[Comparison]:
    numbers = count()
    hot_topics = [f"public/default/hot-{number}" for number in range(2 * bench.rounds)]
    for topic in hot_topics:
        admin.create_topic(topic)

    phases = cycle(number / bench.rounds for number in range(bench.rounds))

    def wait_for_next_phase() -> None:
        """Nodes take their samples at multiples of the interval."""
        time.sleep((next(phases) * SAMPLE_INTERVAL_SECONDS - time.time()) % SAMPLE_INTERVAL_SECONDS)

    def overload_alone() -> Split:
        wait_for_next_phase()
        return overload(node, admin, hot_topics.pop())

    def overload_beside_window() -> Split:
        first = next(numbers) * NAMESPACES_PER_TENANT
        namespaces = [NamespaceName(*path.split("/")) for path in NAMESPACES[first:][:NAMESPACES_PER_TENANT]]

        wait_for_next_phase()
        for namespace in namespaces:
            opening = time.strftime("%M %H * * *", time.gmtime())
            admin.set_scaling_window(namespace, "sale", cron=opening, duration_seconds=3600, min_segments=4)

        split = overload(node, admin, hot_topics.pop())
        installation.wait_until_caught_up()
        wait_until(lambda: not Operation.objects.filter(finished_at=None).exists(), "the window's splits")
        return split

    # A window leaves work behind, so all rounds without one go first.
    time.sleep(RATE_WINDOW_SECONDS)
    (alone,) = bench.interleave("without a window", overload_alone, warm_up_rounds=0)
    (beside,) = bench.interleave("with a window", overload_beside_window, warm_up_rounds=0)

    yield Comparison(
        label="Time until an overloaded topic splits",
        unit="s",
        sides=("No window", "With a window"),
        baseline=[split.seconds for split in alone],
        product=[split.seconds for split in beside],
        required="<= 1.5",
        goal="<= 1",
    )
    yield Comparison(
        label=f"Of the window's {window_topics:,} splits, those that go first",
        unit="",
        product=[split.others_ahead for split in beside],
        required="<= 300",
        correctness=True,
        goal="<= 100",
        note=(
            "The count starts with the topic's first message, so it includes the wait for a load report."
            f" The worst round had {max(split.others_ahead for split in beside)}."
        ),
    )


def overload(node: LiveNode, admin: Admin, topic: str) -> Split:
    """Send to a topic until the autoscaler has split it. Then delete the topic."""

    def send(stop: Event) -> None:
        with Producer(node.url, topic, node.admin_token) as producer:
            for _ in paced(count(), per_second=HOT_BATCHES_PER_SECOND):
                if stop.is_set():
                    return
                producer.submit_batch(HOT_BATCH)

    started_at = database_now()
    finished = Operation.objects.filter(finished_at__gt=started_at).order_by("finished_at")
    own = finished.filter(topic__name=topic.rpartition("/")[2]).values_list("finished_at", flat=True)
    with installation.in_background(send):
        wait_until(own.exists, "the split")

    finished_at = own[0]
    assert finished_at is not None
    admin.delete_topic(topic, force=True)
    return Split(
        seconds=(finished_at - started_at).total_seconds(),
        others_ahead=finished.filter(finished_at__lt=finished_at).count(),
    )
