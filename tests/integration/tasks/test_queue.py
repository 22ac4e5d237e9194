"""Committed work reaches a Celery worker, even across broker failures."""

import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import httpx
import pytest
from django.db import transaction

from launch.embedded import embedded_valkey
from launch.processes.process import ManagedProcess
from launch.services import beat_spec
from scalable import events
from scalable.domain.operations import OperationKind, Outcome
from scalable.events import ConsumersChanged
from scalable.metadata import autoscale
from scalable.metadata import topics as topic_metadata
from scalable.metadata.operations import read
from scalable.models import Namespace
from scalable.services import policies
from scalable.services.autoscale import evaluate as autoscaler
from scalable.services.operations import requests as operation_requests
from scalable.services.topics import namespaces
from scalable.services.topics.lifecycle import TopicRecord
from tasks import jobs
from tasks.app import app
from tests.support.processes import ProcessFactory
from tests.support.services.aged_topics import split_topic
from tests.support.topology import ACTOR, append_everywhere, make_topic, read_all, read_layout, request
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]

REQUEST_TIMEOUT_SECONDS = 60.0
"""Generous for slow machines. A request that waited for the paused broker would never return."""
REQUEST_A_SPLIT = """
import django
django.setup()
from scalable.domain.names import TopicName
from scalable.services.operations import requests
name = TopicName("public", "default", "unheard")
print(requests.request_split(name=name, segment_id=0, actor="test").operation_id)
"""


def succeeded(operation_id: str) -> bool:
    return read(operation_id).outcome is Outcome.SUCCEEDED


def test_beat_schedules_only_registered_tasks() -> None:
    app.loader.import_module(jobs.__name__)
    scheduled = {entry["task"] for entry in app.conf.beat_schedule.values()}
    assert scheduled < set(app.tasks)
    assert scheduled == {
        f"tasks.jobs.{name}"
        for name in (
            "sweep_pulsar_storage",
            *("sweep_operations", "sweep_stores", "sweep_retention", "sweep_quotas", "reclaim_disk_space"),
            "sweep_replication",
            *(
                "finish_namespace_deletions",
                "trim_topic_changes",
                "delete_expired_audit_events",
                "delete_expired_idempotency_keys",
                "autoscale_tick",
                "daily_load_report",
                "sweep_spark_jobs",
                "collect_stats",
                "poll_attached_clusters",
                "roll_up_load_history",
                "expire_producers",
                "sweep_replicated_subscriptions",
                "abort_failed_transactions",
                "delete_expired_transactions",
                "advance_migrations",
            ),
        )
    }


def test_worker_completes_split_and_merge(celery_worker_process: ManagedProcess) -> None:
    topic = make_topic("driven")
    messages = append_everywhere(topic, "before")
    split = request(OperationKind.SPLIT, topic)
    wait_until(partial(succeeded, split.operation_id), what="the split")
    everything = [segment.segment_id for segment in read_layout(topic).active]
    merge = operation_requests.request_merge(name=topic.name, segment_ids=everything, actor=ACTOR)
    wait_until(partial(succeeded, merge.operation_id), what="the merge")
    assert [segment.segment_id for segment in read_layout(topic).active] == list(merge.plan.child_ids)
    assert sorted(read_all(topic)) == sorted(messages)


@pytest.mark.nightly
def test_worker_evaluates_topic_after_consumer_change(
    celery_worker_process: ManagedProcess,
) -> None:
    topic = make_topic("joined")
    autoscale.schedule(topic.incarnation)
    events.publish(ConsumersChanged(topic.incarnation))
    wait_until(partial(_decided, topic), what="a decision")


def _decided(topic: TopicRecord) -> bool:
    return bool(autoscaler.list_decisions(name=topic.name, limit=1))


@pytest.mark.nightly
def test_sweep_recovers_request_made_while_broker_is_down(
    processes: ProcessFactory, service_environment: dict[str, str], tmp_path: Path
) -> None:
    make_topic("unheard")
    outcome = subprocess.run(
        [sys.executable, "-c", REQUEST_A_SPLIT],
        env={**service_environment, "REDIS_URL": "redis://127.0.0.1:1/0", "PATH": ""},
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    operation_id = outcome.stdout.strip()
    assert "was not queued" in outcome.stderr
    quick = {**service_environment, "SCALABLE_OPERATION_SWEEP_SECONDS": "0.5"}
    processes.worker(SCALABLE_OPERATION_SWEEP_SECONDS="0.5")
    processes.run(beat_spec(environment=quick, schedule=tmp_path / "beat"))
    wait_until(partial(succeeded, operation_id), what="the sweep and the split")


@pytest.mark.nightly
def test_worker_survives_broker_crash_during_task(
    processes: ProcessFactory, service_environment: dict[str, str], tmp_path: Path
) -> None:
    """The task is blocked on a lock when the broker dies, so its message is still unacknowledged."""
    topic = make_topic("outlasting")
    broker = embedded_valkey(directory=tmp_path / "broker", durable=False)
    first = processes.run(broker.spec)
    worker = processes.worker(REDIS_URL=broker.url)
    operation_id = request(OperationKind.SPLIT, topic).operation_id
    with transaction.atomic():
        topic_metadata.lock_incarnation(topic.incarnation)
        _queue(broker.url, operation_id)
        wait_until(lambda: read(operation_id).attempts > 0, what="the task to start")
        first.kill_group()
        wait_until(lambda: "Connection to broker lost" in worker.log.tail(200), what="the disconnect")
    wait_until(partial(succeeded, operation_id), what="the split to finish")
    processes.run(broker.spec)
    everything = [segment.segment_id for segment in read_layout(topic).active]
    merge = operation_requests.request_merge(
        name=topic.name, segment_ids=everything, actor=ACTOR
    ).operation_id
    _queue(broker.url, merge)
    wait_until(partial(succeeded, merge), what="the same worker to run the merge")
    assert worker.returncode is None


@pytest.mark.nightly
def test_hung_broker_does_not_block_requests(processes: ProcessFactory, tmp_path: Path) -> None:
    topic = make_topic("hung", segments=16)
    broker = embedded_valkey(directory=tmp_path / "broker", durable=False)
    hung = processes.run(broker.spec)
    node = processes.node(REDIS_URL=broker.url)
    path = f"/admin/v2/scalable/public/default/{topic.name.name}"
    hung.send_signal(signal.SIGSTOP)
    with httpx.Client(
        base_url=node.url, headers=node.headers, timeout=REQUEST_TIMEOUT_SECONDS, trust_env=False
    ) as client:
        for segment_id in range(16):
            response = client.post(f"{path}/split/{segment_id}", headers={"Prefer": "respond-async"})
            assert response.status_code == 202
    hung.send_signal(signal.SIGCONT)
    processes.worker(REDIS_URL=broker.url)
    wait_until(lambda: len(read_layout(topic).active) > 16, what="a queued split")


def _queue(broker_url: str, operation_id: str) -> None:
    with app.connection_for_write(broker_url) as connection:
        app.send_task("tasks.jobs.drive", args=[operation_id], connection=connection, ignore_result=True)


@pytest.mark.nightly
def test_beat_triggers_autoscaling(
    processes: ProcessFactory, service_environment: dict[str, str], tmp_path: Path
) -> None:
    topic = make_topic("ticking")
    policies.set_auto_scale_policy(scope=topic.name, override={"autoScaleIntervalSeconds": 0.5})
    quick = {**service_environment, "SCALABLE_AUTOSCALE_TICK_SECONDS": "0.5"}
    processes.worker()
    processes.run(beat_spec(environment=quick, schedule=tmp_path / "beat"))
    wait_until(partial(_decided, topic), what="a decision")


@pytest.mark.nightly
def test_beat_triggers_pruning_and_namespace_deletion(
    processes: ProcessFactory, service_environment: dict[str, str], tmp_path: Path
) -> None:
    topic = split_topic()
    namespaces.create_namespace(tenant="public", namespace="doomed")
    Namespace.objects.filter(name="doomed").update(deleting=True)
    quick = {**service_environment, "SCALABLE_RETENTION_SWEEP_SECONDS": "0.5"}
    processes.worker(SCALABLE_RETENTION_SWEEP_SECONDS="0.5")
    processes.run(beat_spec(environment=quick, schedule=tmp_path / "beat"))
    wait_until(lambda: set(read_layout(topic).segments) == {1, 2}, what="the sweep")
    wait_until(lambda: not Namespace.objects.filter(name="doomed").exists(), what="the namespace deletion")
