"""Spark with its files on an S3-compatible store."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import psutil
import pyarrow.dataset as ds
import pytest

from launch.ports import HOST, PortReservations
from launch.processes.process import ManagedProcess, ProcessSpec
from scalable.client import Admin, Producer
from scalable.locations import HISTORY, STORAGE_SETTING, list_names, resolve_location
from scalable.models import LoadProgress
from tests.support.processes import LiveNode, ProcessFactory, Sandbox
from tests.system.spark.cluster import Cluster
from tests.system.spark.recorded import DAY, minute, record
from tests.system.spark.store import STORAGE, Store, start_store
from tests.system.spark.waiting import WAIT_SECONDS, wait_until

pytestmark = [
    pytest.mark.spark,
    pytest.mark.nightly,
    pytest.mark.timeout(1500),
    pytest.mark.django_db(transaction=True),
]

TOPIC = "public/default/flights"
POLICY = {
    "profile": "pip-483",
    "maxSegments": 2,
    "loadReportIntervalSeconds": 2,
    "autoScaleIntervalSeconds": 1,
    "splitMsgRateInThreshold": 50,
    "mergeMsgRateInThreshold": 0,
}


@pytest.fixture(scope="module")
def running_store(sandbox: Sandbox, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    factory, ports = ProcessFactory(sandbox, {}), PortReservations(HOST)
    yield start_store(factory, ports, tmp_path_factory.mktemp("store"))
    factory.stop()
    ports.release()


@pytest.fixture
def store(running_store: Store, java: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> Store:
    """Configure this process, and those that it starts from now on."""
    for name, value in (running_store.environment | java).items():
        monkeypatch.setenv(name, value)
    return running_store


def reporter_spec(node: LiveNode, data: Path, *arguments: str, **environment: str) -> ProcessSpec:
    data.mkdir(exist_ok=True)
    (data / "system-token").write_text(node.system_token)
    return ProcessSpec(
        name="spark",
        argv=(sys.executable, "-m", "spark.streaming.load_report", f"--url={node.url}", *arguments),
        environment={"SCALABLE_DATA_DIR": str(data), **environment},
    )


def open_dataset(location: str) -> ds.Dataset:
    files, path = resolve_location(location)
    return ds.dataset(path, filesystem=files)


def count_recorded_messages() -> int:
    if not list_names(f"{STORAGE}/{HISTORY}"):
        return 0
    rows = open_dataset(f"{STORAGE}/{HISTORY}").to_table().to_pylist()
    rows.sort(key=lambda row: (row["observed_ms"], row["msg_rate_in"]))
    minutes = {(row["segment_id"], row["minute_ms"]): row for row in rows}
    return round(float(sum(row["msg_rate_in"] * row["observed_ms"] / 1000 for row in minutes.values())))


def wait_for(job: ManagedProcess, condition: Callable[[], object], what: str, seconds: float = 1) -> None:
    """Check the condition at an interval, and fail at once if the job exits."""
    wait_until(lambda: condition() or job.wait(seconds) is not None, what)
    assert job.returncode is None, job.log.tail()


def read_command_lines() -> str:
    words = []
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            words += process.cmdline()
    return " ".join(words)


@pytest.mark.expected_errors("The load reporter cannot start")
def test_wrong_setting_gives_one_error(
    live_node: LiveNode, store: Store, processes: ProcessFactory, tmp_path: Path
) -> None:
    (tmp_path / "forged").write_text("forged")
    for name, value, expected in (
        ("AWS_SECRET_ACCESS_KEY", "hunter2", "Cannot use the storage s3a://bucket/spark"),
        ("AWS_ENDPOINT_URL", f"http://{HOST}:1", "Check SCALABLE_SPARK_STORAGE, AWS_ENDPOINT_URL"),
        (STORAGE_SETTING, "s3://key:hunter2@bucket", "without credentials"),
        ("SPARK_MASTER", f"spark://{HOST}:1", "Set SPARK_MASTER"),
        ("SCALABLE_SYSTEM_TOKEN_FILE", str(tmp_path / "forged"), "token"),
    ):
        job = processes.run(reporter_spec(live_node, tmp_path, **{name: value}))
        assert job.wait(WAIT_SECONDS)
        job.drain_output()
        log = job.log.path.read_text()
        assert expected in log.splitlines()[-1]
        assert "Traceback" not in log
        assert "hunter2" not in log


def test_compaction_runs_no_task_to_list_a_file(store: Store, tmp_path: Path) -> None:
    storage, rows = f"{STORAGE}/listed", [minute(TOPIC, 0, number, 1.0) for number in range(100)]
    files, path = resolve_location(f"{storage}/{HISTORY}")
    for written in record(tmp_path, *([row] for row in rows)).glob("*/*.parquet"):
        with files.open_output_stream(f"{path}/day={DAY}/{written.name}") as target:
            target.write(written.read_bytes())

    argv = [sys.executable, "-m", "spark.batch.compact", f"--directory={tmp_path}"]
    subprocess.run(argv, env=os.environ | {STORAGE_SETTING: storage}, timeout=WAIT_SECONDS, check=True)

    status = json.loads((tmp_path / "compact.json").read_text())
    assert (status["result"]["files"], status["tasks"]) == (100, {"done": 1, "total": 1})
    assert open_dataset(f"{storage}/{HISTORY}").count_rows() == 100


def test_archive_has_each_message_once_after_a_kill(
    live_node: LiveNode, store: Store, processes: ProcessFactory, tmp_path: Path
) -> None:
    values, location = [b"%03d" % number for number in range(200)], f"{STORAGE}/archive/{TOPIC}/messages"
    spec = ProcessSpec(
        name="archive",
        argv=(sys.executable, "-m", "examples.archive_to_parquet", TOPIC),
        environment={
            "SCALABLE_URL": live_node.url,
            "SCALABLE_TOKEN": live_node.admin_token,
            "TMPDIR": str(tmp_path),
        },
    )
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_topic(TOPIC, initial_segments=4)
    with Producer(live_node.url, TOPIC, live_node.admin_token) as producer:
        producer.send_batch([(value.decode(), value) for value in values[:100]])
        job = processes.run(spec)

        def has_written() -> bool:
            return any(name.startswith("part-") for name in list_names(f"{location}/batch=0"))

        wait_until(lambda: has_written() or job.returncode is not None, "the first file")
        job.kill_group()
        assert has_written(), job.log.tail()
        producer.send_batch([(value.decode(), value) for value in values[100:]])
    files, path = resolve_location(location)
    upload = files.open_output_stream(f"{path}/batch=0/_unfinished")  # The kill leaves one only at times.
    job = processes.run(spec)
    assert job.wait(WAIT_SECONDS) == 0, job.log.path.read_text()
    with suppress(OSError):  # Repeating the batch aborts it.
        upload.close()
    assert sorted(open_dataset(location).to_table()["value"].to_pylist()) == values


@pytest.mark.expected_errors(r"^spark")
def test_cluster_survives_loss_of_a_worker_the_store_and_the_reporter(
    cluster: Cluster, store: Store, processes: ProcessFactory, tmp_path: Path
) -> None:
    """Every process has its own folder. The cluster starts first, and so has no credentials of its own."""
    now = datetime.now(UTC)
    # At this offset, it is about noon, so all traffic falls on one day.
    settings = {
        "SPARK_MASTER": cluster.master,
        "SPARK_LOCAL_IP": HOST,
        "SCALABLE_UTC_OFFSET": f"{12 - now.hour:+03}:00",
    }
    node = processes.node(**settings)
    arguments = ("--partitions=2", "--trigger-ms=1000", "--rollup-trigger-ms=5000")
    # Hadoop's own retries would hide a short outage of the store.
    impatient = ("--conf=spark.hadoop.fs.s3a.retry.limit=0", "--conf=spark.hadoop.fs.s3a.attempts.maximum=1")
    active = processes.run(reporter_spec(node, tmp_path / "active", *arguments, *impatient, **settings))
    lost_worker, sent = next(iter(cluster.workers.values())), 0
    with Admin(node.url, node.admin_token) as admin:
        admin.create_topic(TOPIC)
        admin.set_policy(TOPIC, POLICY)
        with Producer(node.url, TOPIC, node.admin_token) as producer:

            def send(count: int) -> None:
                nonlocal sent
                sent += len(producer.send_batch([(f"key-{number}", b"") for number in range(count)]))

            def wait_for_history(job: ManagedProcess) -> None:
                wait_for(job, lambda: count_recorded_messages() == sent, f"a history of {sent} messages")

            def send_until_split() -> bool:
                send(500)
                return admin.get_topic(TOPIC)["epoch"] > 0

            send(100)
            wait_for_history(active)
            assert [worker["coresused"] for worker in cluster.status()["workers"]] == [1, 1]
            command_lines = read_command_lines()
            query_id = LoadProgress.objects.get(query="minutes").query_id

            lost_worker.kill_group()
            store.gateway.stop()
            send(200)
            wait_for(active, lambda: "query failed" in active.log.path.read_text(), "a query to fail")
            store.gateway.start()
            wait_for_history(active)

            standby = processes.run(reporter_spec(node, tmp_path / "standby", *arguments, **settings))
            wait_for(standby, lambda: "Standing by" in standby.log.tail(), "the standby")
            send(300)
            active.kill_group()
            processes.worker(concurrency=4, SCALABLE_DATA_DIR=str(tmp_path / "celery"), **settings)
            beat = processes.beat()
            assert admin.get_topic(TOPIC)["epoch"] == 0
            wait_for(standby, send_until_split, "a split by load")
            beat.stop()
            send(400)
        wait_for_history(standby)
        assert LoadProgress.objects.get(query="minutes").query_id == query_id
        standby.send_signal(signal.SIGTERM)
        assert standby.wait(WAIT_SECONDS) == 0

        lost_worker.start()
        wait_until(lambda: cluster.status().get("aliveworkers") == 2, "the worker to return")
        job_id = admin.start_job("daily_report", {"day": str(now.date())})["jobId"]
        wait_for(node.process, lambda: admin.get_job(job_id)["endedAtMs"], "the report")
        job = admin.get_job(job_id)
    assert job["result"], job["error"]
    wait_until(lambda: cluster.status().get("activeapps") == [], "the jobs to release the cluster")

    assert not [path for home in (tmp_path, *cluster.workers) for path in home.rglob("part-*")]
    executor_logs = [path for home in cluster.workers for path in home.glob("work/*/*/stderr")]
    logs = [*executor_logs, *tmp_path.rglob("*.log"), active.log.path, standby.log.path, lost_worker.log.path]
    output = command_lines + "".join(path.read_text(errors="replace") for path in logs)
    assert "CoarseGrainedExecutorBackend" in command_lines
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        assert output.count(store.environment[name]) == 0, name
    assert not any("Finished task" in log.read_text() for log in executor_logs)
    assert job["result"]["messages"] == pytest.approx(sent, abs=0.5)
