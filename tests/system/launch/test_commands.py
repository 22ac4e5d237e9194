"""The management commands that start processes, and their errors."""

import os
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import pytest
from celery.app.utils import find_app
from django.core.management import call_command
from pytest_django import Settings

from launch.embedded import remove_postgres
from launch.ports import HOST, free_port
from launch.processes.process import ProcessSpec
from launch.services import SERVER, is_healthy
from scalable.client import Admin, Producer, StreamConsumer
from scalable.utils import servers
from tasks.app import app
from tests.support.children import user_environment
from tests.support.paths import ROOT
from tests.support.processes import ProcessFactory
from tests.support.waiting import wait_until

PASSWORD = "sesame-of-one-test"
TOPIC = "public/default/developed"


def with_wrong_password(url: str) -> str:
    parts = urlsplit(url)
    return parts._replace(netloc=f"{parts.username}:{PASSWORD}@{parts.hostname}:{parts.port}").geturl()


def fail(*arguments: str, **environment: str) -> str:
    """Run a command that must fail with one line, and return that line."""
    result = subprocess.run(
        [*SERVER, *arguments],
        cwd=ROOT,
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert (result.returncode, result.stdout) == (1, ""), result.stderr
    (line,) = result.stderr.splitlines()
    assert PASSWORD not in line
    return line


@pytest.mark.parametrize("name", ["tasks", "scalable"])
def test_celery_finds_the_application_by_its_package(name: str) -> None:
    assert find_app(name) is app


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "setting"),
    [
        ("migrate", "DATABASE_URL"),
        ("mint_token admin", "DATABASE_URL"),
        ("serve", "DATABASE_URL"),
        ("beat", "DATABASE_URL"),
        ("worker", "REDIS_URL"),
        ("replicate", "REDIS_URL"),
    ],
)
def test_wrong_password_gives_one_line(
    command: str, setting: str, service_environment: dict[str, str], tmp_path: Path
) -> None:
    wrong = {setting: with_wrong_password(service_environment[setting])}
    ready_file = tmp_path / "ready"
    ready_file.touch()

    line = fail(*command.split(), **service_environment | wrong, SCALABLE_READY_FILE=str(ready_file))

    # An operator runs the one-off commands in the pod of a running process.
    assert ready_file.exists() == (command in ("migrate", "mint_token admin"))
    assert "password" in line
    assert line.endswith(f"Check {setting}.")


@pytest.mark.nightly
def test_only_working_processes_become_ready(processes: ProcessFactory, tmp_path: Path) -> None:
    lost = processes.replicator(SCALABLE_READY_FILE=str(tmp_path / "lost"), REDIS_URL=f"redis://{HOST}:1/0")
    wait_until(lambda: " started" in lost.log.tail())

    for start in (processes.worker, processes.beat, processes.replicator):
        ready_file = tmp_path / start.__name__
        start(SCALABLE_READY_FILE=str(ready_file))
        wait_until(ready_file.exists)
    assert not (tmp_path / "lost").exists()


@pytest.mark.nightly
def test_malformed_url_gives_one_line() -> None:
    assert "DATABASE_URL" in fail("serve", DATABASE_URL=f"postgresql://user:x@{PASSWORD}@host/name")


def test_process_gives_up_on_a_server_that_stays_down(
    service_environment: dict[str, str], settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(servers, "WAIT_SECONDS", 0)
    settings.SCALABLE_REDIS_URL = f"redis://:{PASSWORD}@{HOST}:1/0"
    with pytest.raises(servers.ServerUnusable, match=f"Valkey at {HOST}:1: .*refused") as caught:
        call_command("worker")
    assert not caught.value.is_permanent


@pytest.mark.nightly
@pytest.mark.slow
def test_manage_py_migrates_and_serves_the_embedded_database(
    processes: ProcessFactory, tmp_path: Path
) -> None:
    environment = {**user_environment(), "SCALABLE_DATA_DIR": str(tmp_path / "data")}

    def manage(*arguments: str) -> str:
        argv = [sys.executable, "manage.py", *arguments]
        return subprocess.check_output(argv, cwd=ROOT, env=environment, text=True, timeout=240)

    assert "Applying scalable." in manage("migrate")

    port = free_port()
    url = f"http://{HOST}:{port}"
    server = processes.run(
        ProcessSpec(
            name="runserver",
            argv=(sys.executable, "manage.py", "runserver", str(port)),
            environment={"SCALABLE_DATA_DIR": environment["SCALABLE_DATA_DIR"]},
            excluded_env=tuple(os.environ.keys() - environment.keys()),
            ready=lambda: is_healthy(f"{url}/readyz"),
            ready_timeout_seconds=240,
            stop_timeout_seconds=60,
        )
    )
    token = manage("mint_token", "admin").strip()  # It uses the servers that runserver started.
    with Admin(url, token) as admin:
        admin.create_topic(TOPIC)
        assert [node["url"] for node in admin.list_nodes()] == [url]
    with StreamConsumer(url, TOPIC, "billing", token) as consumer, Producer(url, TOPIC, token) as producer:
        producer.send("key", b"hello")
        assert consumer.receive(60).value == b"hello"
    wait_until(lambda: "pubsub: ok" in httpx.get(f"{url}/readyz", timeout=60).text)
    server.stop()
    assert not (tmp_path / "data" / "processes.json").exists()
    remove_postgres(directory=tmp_path / "data" / "postgres")
