"""Build an installation with many idle topics and a little traffic, and watch it with Prometheus."""

import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import cycle
from multiprocessing import get_context
from threading import Event

import django
import httpx
import yaml
from django.conf import settings
from django.db import connection, transaction
from django.db.models.functions import Now

from launch.ports import HOST, free_port
from launch.processes.process import LaunchError, ProcessSpec
from scalable.client import AsyncStreamConsumer, Producer
from scalable.domain.names import TopicName
from scalable.domain.retention import MAX_PAUSE_INTERVALS, pause_seconds
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.stats_schedule import MAX_MEASUREMENT_INTERVAL_MS
from scalable.models import Evaluation, Subscription, Topic, TopicStats
from scalable.services.access.tenants import create_tenant
from scalable.services.autoscale.evaluate import MAX_IDLE_MS
from scalable.services.subscriptions.lifecycle import create_subscription
from scalable.services.topics.lifecycle import create_topic
from scalable.services.topics.namespaces import create_namespace
from tools.bench.fleet import Fleet, paced
from tools.bench.harness import Bench, execute, select
from tools.bench.results import ROOT
from tools.bench.traffic import SUBSCRIPTION
from tools.sandbox import LiveNode

TENANTS, NAMESPACES_PER_TENANT = 10, 10
NAMESPACES = [
    f"tenant-{tenant}/team-{team}" for tenant in range(TENANTS) for team in range(NAMESPACES_PER_TENANT)
]
TRICKLE_SECONDS = 30
POLL_SECONDS = 0.5
RULES = ROOT / "deploy/prometheus/scalable-topics.rules.yml"

_IDLE = "SELECT id FROM scalable_topic WHERE name LIKE 'idle-%%'"
_AGING = (
    f"""UPDATE scalable_evaluation SET due_at = now() + random() * %(evaluation_ms)s * interval '1 ms'
        WHERE topic_id IN ({_IDLE})""",
    f"""UPDATE scalable_topicstats SET active_at_ms = 0,
            due_at_ms = extract(epoch FROM now()) * 1000 + random() * %(measurement_ms)s
        WHERE topic_id IN ({_IDLE})""",
    f"""UPDATE scalable_topic SET idle_sweeps = %(idle_sweeps)s,
            next_sweep_at = now() + random() * %(sweep_seconds)s * interval '1 s'
        WHERE id IN ({_IDLE})""",
)
_COPY_FACTOR = 1_000_000
"""The nth copy of a row gets the key `key * _COPY_FACTOR + n`, which no sequence reaches."""
_BIGINT = 20
_KEY_COLUMNS = ("id", "topic_id", "subscription_id", "incarnation", "log_id", "cursor_id")
_COPY = """
INSERT INTO {table} OVERRIDING SYSTEM VALUE
SELECT copy.* FROM {table} AS original, generate_series(1, %(count)s) AS n,
    jsonb_populate_record(original, jsonb_build_object({changes})) AS copy
WHERE original.{owner} = %(owner)s
"""


def wait_until(condition: Callable[[], object], what: str, *, timeout_seconds: float = 900) -> None:
    deadline = time.monotonic() + timeout_seconds
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"Waited {timeout_seconds} s for {what}.")
        time.sleep(POLL_SECONDS)


# Topics


def create_namespaces() -> None:
    for number, path in enumerate(NAMESPACES):
        tenant, namespace = path.split("/")
        if number % NAMESPACES_PER_TENANT == 0:
            create_tenant(tenant=tenant)
        create_namespace(tenant=tenant, namespace=namespace)


def add_topics(prefix: str, numbers: range) -> list[str]:
    """Create topics with one subscription each, spread over the namespaces. Return their paths."""
    paths = [f"{NAMESPACES[number % len(NAMESPACES)]}/{prefix}-{number}" for number in numbers]

    # Through REST, this would take a quarter of an hour.
    with ProcessPoolExecutor(2, get_context("spawn"), initializer=django.setup) as processes:
        list(processes.map(_add_topic, paths, chunksize=50))
    return paths


def _add_topic(path: str) -> None:
    execute("SET synchronous_commit = off")
    name = TopicName(*path.split("/"))
    create_topic(name=name, actor="admin")
    create_subscription(name=name, subscription=SUBSCRIPTION, kind=SubscriptionType.STREAM)


def copy_idle_topics(count: int) -> None:
    """Add idle topics with one subscription each, in seconds, by copying the rows of one that is measured."""
    create_namespaces()
    _add_topic(f"{NAMESPACES[0]}/idle-0")
    wait_until_caught_up()

    topic_id = Topic.objects.get(name="idle-0").pk
    subscription_id = Subscription.objects.get(topic_id=topic_id).pk
    log_id = select(f"log_id FROM segment_log WHERE incarnation = {topic_id}")
    cursor_id = select(f"cursor_id FROM segment_cursor WHERE log_id = {log_id}")
    owners = {
        "topic_id": topic_id,
        "subscription_id": subscription_id,
        "log_id": log_id,
        "cursor_id": cursor_id,
    }

    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET LOCAL session_replication_role = replica")  # Triggers would add rows twice.
        for table in connection.introspection.table_names():
            columns = connection.introspection.get_table_description(cursor, table)
            numbers = [column.name for column in columns if column.type_code == _BIGINT]
            keys = [name for name in numbers if name in _KEY_COLUMNS]
            changes = [f"'{key}', original.{key} * {_COPY_FACTOR} + n" for key in keys]
            owner = next((name for name in owners if name in keys), None)

            if table == "scalable_topic":
                changes += [
                    "'name', 'idle-' || n",
                    f"'namespace_id', original.namespace_id + n %% {len(NAMESPACES)}",
                ]
                owner = "id"
            if owner:
                statement = _COPY.format(table=table, changes=", ".join(changes), owner=owner)
                cursor.execute(statement, {"count": count - 1, "owner": owners.get(owner, topic_id)})
    age_idle_topics()


def wait_until_caught_up() -> None:
    """Wait until the worker has seen every topic, and the autoscaler is on time."""
    unmeasured = Topic.objects.exclude(stats__in=TopicStats.objects.filter(measured_at_ms__isnull=False))
    wait_until(lambda: not unmeasured.exists(), "the first measurements")
    wait_until(lambda: not Evaluation.objects.filter(evaluated_at=None).exists(), "the first evaluations")
    wait_until(lambda: not Evaluation.objects.filter(due_at__lte=Now()).exists(), "the due evaluations")


def age_idle_topics() -> None:
    """Give the topics named `idle-...` the schedules of topics that have been idle for a day.

    Periodic work visits an idle topic less and less often. Each visit is put at a random time within its
    longest interval, so that any minute has its share of the visits.
    """
    sweep_seconds = pause_seconds(
        idle_sweeps=MAX_PAUSE_INTERVALS,
        interval_seconds=settings.SCALABLE_RETENTION_SWEEP_SECONDS,
        retention_seconds=settings.SCALABLE_RETENTION_SECONDS,
    )
    intervals = {
        "evaluation_ms": MAX_IDLE_MS,
        "measurement_ms": MAX_MEASUREMENT_INTERVAL_MS,
        "idle_sweeps": MAX_PAUSE_INTERVALS,
        "sweep_seconds": sweep_seconds,
    }
    with connection.cursor() as cursor:
        for statement in _AGING:
            cursor.execute(statement, intervals)
    execute("VACUUM ANALYZE")


# Traffic


@contextmanager
def in_background(work: Callable[[Event], None]) -> Iterator[None]:
    """Run `work` in a thread until the block ends and sets its event. Raises the error of `work`."""
    stop = Event()
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(work, stop)
        try:
            yield
        finally:
            stop.set()
        result.result()


@contextmanager
def trickle(node: LiveNode, fleet: Fleet, topics: Sequence[str]) -> Iterator[None]:
    """Give each topic a consumer and a message every `TRICKLE_SECONDS`. Check that all of them arrive."""
    fleet.join(AsyncStreamConsumer(node.url, topic, SUBSCRIPTION, node.admin_token) for topic in topics)
    sent = 0

    def send(stop: Event) -> None:
        nonlocal sent
        for producer in paced(cycle(producers), per_second=len(topics) / TRICKLE_SECONDS):
            if stop.is_set():
                return
            producer.send("key", b"x" * 100)
            sent += 1

    with ExitStack() as stack:
        producers = [stack.enter_context(Producer(node.url, topic, node.admin_token)) for topic in topics]
        with in_background(send):
            yield
    fleet.wait_for(sent)


# Alerts


class Prometheus:
    """A Prometheus server that scrapes a node every 15 seconds, and evaluates the shipped alert rules."""

    def __init__(self, bench: Bench, node: LiveNode) -> None:
        program = shutil.which("prometheus")
        if program is None:
            raise LaunchError("this scenario needs Prometheus", "install it (Debian: `prometheus`)")

        job = {
            "job_name": "scalable-topics",
            "authorization": {"credentials": node.admin_token},
            "static_configs": [{"targets": [node.url.removeprefix("http://")]}],
        }
        configuration = {
            "global": {"scrape_interval": "15s", "evaluation_interval": "15s"},
            "rule_files": [str(RULES)],
            "scrape_configs": [job],
        }
        path = bench.directory / "prometheus.yml"
        path.write_text(yaml.safe_dump(configuration))

        self._address = f"{HOST}:{free_port()}"
        argv = (
            program,
            f"--config.file={path}",
            f"--storage.tsdb.path={bench.directory / 'prometheus'}",
            f"--web.listen-address={self._address}",
        )
        bench.processes.run(ProcessSpec(name="prometheus", argv=argv))

    def has_alert(self, **labels: str) -> bool:
        """Return whether an alert with these labels fires, or waits only for its rule's `for` to pass."""
        response = httpx.get(f"http://{self._address}/api/v1/alerts", trust_env=False).raise_for_status()
        return any(labels.items() <= alert["labels"].items() for alert in response.json()["data"]["alerts"])
