"""The embedded instance survives producers that fill its disk. A full external disk is reported."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import httpx
import psycopg
import pytest

from launch.data_directory import DataDirectory, RunningServices
from launch.ports import free_port
from launch.processes.logs import DATABASE_OUTAGE
from launch.processes.process import ROOT
from scalable.client import Admin, DiskFull, Producer, StreamConsumer
from tests.support.databases import MigratedSandbox
from tests.support.processes import ProcessFactory
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
PAYLOAD = os.urandom(1_000_000)


@pytest.fixture
def volume() -> Iterator[Path]:
    # PostgreSQL's account cannot reach pytest's tmp_path, so the launcher would move the database elsewhere.
    with tempfile.TemporaryDirectory(dir="/tmp") as path:
        mount = ["mount", "-t", "tmpfs", "-o", "size=400m,mode=755", "tmpfs", path]
        if not shutil.which("mount") or subprocess.run(mount, check=False).returncode:
            pytest.skip("Mounting a tmpfs requires root and the mount program.")
        yield Path(path)
        subprocess.run(["umount", "--lazy", path], check=True)


@pytest.fixture
def instance(volume: Path) -> Iterator[RunningServices]:
    command = [sys.executable, "-m", "launch", "up", "--no-demo", "--no-spark", "--no-replicator"]
    command += ["--data-dir", str(volume), "--port", str(free_port(0))]
    inherited = ("SCALABLE_", "DATABASE_URL", "REDIS_URL")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(inherited)}
    with subprocess.Popen(command, cwd=ROOT, env=environment) as process:
        try:
            wait_until(
                lambda: (volume / "services.json").exists() or process.poll() is not None, timeout_seconds=150
            )
            services = DataDirectory(volume).running()
            assert services is not None
            yield services
        finally:
            process.terminate()


def try_send(producer: Producer) -> bool:
    with suppress(DiskFull):
        producer.send("key", PAYLOAD)
        return True
    return False


def send_when_possible(producer: Producer, count: int) -> None:
    for _ in range(count):
        wait_until(lambda: try_send(producer))


def fill(producer: Producer) -> int:
    return next(count for count in range(400) if not try_send(producer))


@pytest.mark.nightly
def test_full_disk_rejects_writes_and_recovers(volume: Path, instance: RunningServices) -> None:
    url, token = instance.url, instance.admin_token
    with Admin(url, token) as admin:
        for topic in ("first", "second"):
            admin.create_topic(topic)
            admin.create_subscription(topic, "reader")
        with Producer(url, "first", token) as producer:
            assert fill(producer) > 150
        assert shutil.disk_usage(volume).free > 40 * 2**20

        with StreamConsumer(url, "first", "reader", token, prefetch_messages=4) as consumer:
            for _ in range(50):
                consumer.acknowledge(consumer.receive(timeout_seconds=60))
        with Producer(url, "second", token) as producer:
            send_when_possible(producer, 20)
            fill(producer)
            usage = admin.get_quota("first")["usage"]
            assert usage["trimmedMessages"] > 0
            assert usage["droppedMessages"] == 0

            admin.delete_topic("first", force=True)
            send_when_possible(producer, 100)
            fill(producer)

            admin.delete_subscription("second", "reader", force=True)
            send_when_possible(producer, 20)
    assert "No space left" not in (volume / "logs" / "postgres.log").read_text()


@pytest.fixture
def external(volume: Path, sandbox: MigratedSandbox) -> Iterator[ProcessFactory]:
    """Processes whose database is on the volume, which they cannot measure. Its WAL is elsewhere."""
    with psycopg.connect(sandbox.database_url()) as connection:
        ((data_directory,),) = connection.execute("SHOW data_directory").fetchall()
    (location := volume / "tables").mkdir()
    shutil.chown(location, Path(data_directory).stat().st_uid)
    sandbox.execute(f"CREATE TABLESPACE small LOCATION '{location}'")
    sandbox.execute(f"CREATE DATABASE small TEMPLATE {sandbox.template} TABLESPACE small STRATEGY FILE_COPY")
    processes = ProcessFactory(
        sandbox, {**sandbox.environment(), "DATABASE_URL": sandbox.database_url("small")}
    )
    yield processes
    processes.stop()
    sandbox.drop_database("small")
    sandbox.execute("DROP TABLESPACE small")


@pytest.mark.nightly
@pytest.mark.expected_errors(f"No space left on device|{DATABASE_OUTAGE}")
def test_full_external_disk_is_reported_until_it_has_space(volume: Path, external: ProcessFactory) -> None:
    node, filler = external.node(), volume / "filler"
    url, token = node.url, node.admin_token

    def is_reported() -> bool:
        return any(each["details"]["cause"] == "disk" for each in admin.get_diagnosis()["problems"])

    # On a full disk, PostgreSQL can refuse a new session, because it cannot write its catalog cache.
    with Admin(url, token, retry_timeout_seconds=60) as admin:
        admin.create_topic("orders")
        with (
            Producer(url, "orders", token) as producer,
            StreamConsumer(url, "orders", "reader", token) as consumer,
        ):
            producer.send("key", PAYLOAD)
            consumer.acknowledge(consumer.receive(timeout_seconds=60))
            consumer.flush()
            with filler.open("wb") as file:
                os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(volume).free - 3 * 2**20)
            stored = fill(producer)
            published = httpx.post(
                f"{url}/admin/v2/scalable/public/default/orders/messages",
                json=[{"value": PAYLOAD.hex()}],
                headers=node.headers,
                timeout=60,
            )
            assert (published.status_code, published.json()["code"]) == (507, "disk_full")
            wait_until(is_reported, timeout_seconds=120)
            assert 'scalable_unhealthy_components{kind="disk"} 1' in admin.get_metrics()
            assert "disk: full" in httpx.get(f"{url}/readyz", timeout=60).text
            for _ in range(stored):
                consumer.acknowledge(consumer.receive(timeout_seconds=60))

            filler.unlink()
            producer.send("key", b"after")
            assert consumer.receive(timeout_seconds=60).value == b"after"
            wait_until(lambda: not is_reported(), timeout_seconds=120)
