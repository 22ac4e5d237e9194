"""`scalable-topics-dev` and the pytest fixtures. tests/system/test_packaging.py runs them from the wheels."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from launch.embedded import remove_postgres
from scalable.client import Admin
from tests.support.children import alive, user_environment
from tests.support.paths import ROOT
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

APPLICATION_VARIABLES = {
    "DATABASE_URL": "postgresql://127.0.0.1:1/application",
    "REDIS_URL": "redis://127.0.0.1:1/0",
    "CELERY_BROKER_URL": "redis://127.0.0.1:1/0",
    "PGOPTIONS": "-c search_path=application",
    "WEB_CONCURRENCY": "3",
    "PYTHONPATH": str(ROOT),
}
HANGING_TEST = """
import pathlib, signal
import pytest
from scalable.client import MessageTooLarge, Producer

@pytest.fixture(scope="session")
def scalable_server_settings():
    return {"SCALABLE_MAX_MESSAGE_BYTES": "100"}

def test_hangs(scalable_server, scalable_namespace):
    scalable_namespace.admin.create_topic("orders")
    scalable_namespace.admin.split("orders", 0)
    with Producer(topic="orders") as producer, pytest.raises(MessageTooLarge):
        producer.send("key", b"x" * 101)
    pathlib.Path("data").symlink_to(scalable_server.logs.parent)
    signal.pause()
"""


def wait_for_server(process: subprocess.Popen[bytes], data: Path) -> dict[str, str]:
    wait_until(lambda: (data / "services.json").exists() or process.poll() is not None, timeout_seconds=240)
    assert process.poll() is None
    services: dict[str, str] = json.loads((data / "services.json").read_text())
    return services


@pytest.mark.nightly
def test_development_server_ignores_the_servers_of_the_application(tmp_path: Path) -> None:
    data, output = tmp_path / ".scalable-topics", tmp_path / "output"
    environment = {**user_environment(), **APPLICATION_VARIABLES, "DJANGO_SETTINGS_MODULE": "shop.settings"}
    with (
        output.open("w") as file,
        subprocess.Popen(
            [sys.executable, "-m", "launch.dev"], cwd=tmp_path, env=environment, stdout=file
        ) as dev,
    ):
        try:
            url = wait_for_server(dev, data)["url"]
            wait_until(lambda: f"export SCALABLE_URL={url} " in output.read_text())
            with Admin(url, (data / "admin-token").read_text().strip()) as admin:
                admin.create_topic("orders")
                admin.split("orders", 0)
            children = psutil.Process(dev.pid).children()
        finally:
            dev.send_signal(signal.SIGINT)
    remove_postgres(directory=data / "postgres")

    assert dev.returncode == 0
    assert not any(alive(child.pid) for child in children)
    assert (data / ".gitignore").read_text() == "*\n"


@pytest.mark.nightly
def test_killed_pytest_leaves_no_process_or_database(tmp_path: Path) -> None:
    (tmp_path / "test_application.py").write_text(HANGING_TEST)
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "scalable.testing",
        f"--basetemp={tmp_path / 'temporary'}",
    ]
    environment = {**user_environment(), **APPLICATION_VARIABLES, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    with subprocess.Popen(command, cwd=tmp_path, env=environment) as runner:
        try:
            server = psutil.Process(int(wait_for_server(runner, tmp_path / "data")["pid"]))
            pids = [server.pid, *(child.pid for child in server.children(recursive=True))]
        finally:
            runner.kill()

    wait_until(lambda: not any(map(alive, pids)), "the server to stop")
    assert not (tmp_path / "data" / "postgres").exists()
