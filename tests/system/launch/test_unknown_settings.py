"""A misspelled setting causes a warning but does not prevent startup."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from launch.services import beat_spec
from tests.support.children import user_environment
from tests.support.paths import ROOT
from tests.support.processes import ProcessFactory
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

TYPO = {"SCALABLE_READONLY": "hunter2"}
WARNING = "Ignoring unknown setting SCALABLE_READONLY. Did you mean SCALABLE_READ_ONLY?"


@pytest.mark.nightly
def test_node_worker_and_beat_warn_once(
    processes: ProcessFactory, service_environment: dict[str, str], tmp_path: Path
) -> None:
    beat = beat_spec(environment={**service_environment, **TYPO}, schedule=tmp_path / "beat")
    worker = processes.worker(SCALABLE_READONLY="hunter2")
    for process in (processes.node(**TYPO).process, worker, processes.run(beat)):
        wait_until(lambda log=process.log: WARNING in log.tail(200))  # type: ignore[misc]
        log = process.log.path.read_text()
        assert log.count(WARNING) == 1, process.log.path.name
        assert "hunter2" not in log


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *arguments],
        cwd=ROOT,
        env={**user_environment(), **TYPO},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.nightly
def test_launcher_warns_before_startup(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        result = run("-m", "launch", "up", "--port", port, "--data-dir", str(tmp_path / "data"))
    assert f"port {port} is in use" in result.stderr
    assert result.stdout.splitlines()[0].endswith(f"warning: {WARNING}")


@pytest.mark.nightly
@pytest.mark.parametrize("level", [(), ("--fail-level", "WARNING")])
def test_django_check_warns(level: tuple[str, ...]) -> None:
    checked = run("manage.py", "check", *level)
    assert f"(scalable.W004) {WARNING}" in checked.stderr
    assert (checked.returncode == 0) is not bool(level)
