"""The embedded instance survives producers that would fill its disk."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from launch.data_directory import DataDirectory, RunningServices
from launch.ports import free_port
from launch.processes.process import ROOT
from scalable.client import Admin, DiskFull, Producer, StreamConsumer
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
