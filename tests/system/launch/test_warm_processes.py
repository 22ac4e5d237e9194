"""Processes from the test fork server behave like ordinary child processes."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from launch.processes.logs import RotatingLog
from launch.processes.process import ManagedProcess, ProcessSpec
from tests.support.warm_processes import WarmProcess, WarmStarter

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="requires Linux child subreapers"),
]
WAIT_SECONDS = 60
Program = Callable[..., ManagedProcess]
PROGRAM = """
import os, sys, time
print(*sys.argv[1:], os.environ["COLOUR"], "HOME" in os.environ, os.getpgid(0) == os.getpid(), flush=True)
if "sleep" in sys.argv:
    time.sleep(600)
sys.exit(7)
"""


@pytest.fixture
def starter() -> Iterator[WarmStarter]:
    made = WarmStarter()
    yield made
    made.stop()


@pytest.fixture
def program(starter: WarmStarter, tmp_path: Path) -> Program:
    """Return a factory for unstarted processes. The argument `sleep` keeps a process running."""
    (tmp_path / "program.py").write_text(PROGRAM)

    def make(*arguments: str) -> ManagedProcess:
        spec = ProcessSpec(
            name="program",
            argv=(sys.executable, "-m", "program", *arguments),
            environment={"COLOUR": "red"},
            excluded_env=("HOME",),
            directory=tmp_path,
        )
        return WarmProcess(spec, log=RotatingLog(tmp_path / "log", name="program"), starters=[starter])

    return make


@pytest.mark.nightly
def test_child_has_own_arguments_environment_and_exit_code(program: Program) -> None:
    child = program("one", "two")
    child.spawn()
    assert child.wait(WAIT_SECONDS) == 7
    child.stop()
    assert "one two red False True" in child.log.tail()


@pytest.mark.nightly
def test_wait_times_out_and_signal_ends_child(program: Program) -> None:
    child = program("sleep")
    child.spawn()
    assert child.wait(0.1) is None
    child.send_signal(signal.SIGKILL)
    assert child.wait(WAIT_SECONDS) == child.returncode == -signal.SIGKILL
    child.stop()


@pytest.mark.nightly
def test_child_outlives_fork_server_and_is_reaped(program: Program, starter: WarmStarter) -> None:
    child = program("sleep")
    child.spawn()
    starter.stop()
    assert child.wait(0) is None
    child.stop()
    assert child.wait(0) == -signal.SIGTERM
    with pytest.raises(ChildProcessError):
        os.waitpid(child.pid, os.WNOHANG)


@pytest.mark.nightly
def test_wait_raises_timeout_expired(program: Program) -> None:
    child = program("sleep")
    child.spawn()
    assert child._process is not None
    with pytest.raises(subprocess.TimeoutExpired):
        child._process.wait(timeout=0)
    child.stop()


@pytest.mark.nightly
def test_loaded_product_declines_settings_that_it_has_read(
    service_environment: dict[str, str], tmp_path: Path
) -> None:
    starter = WarmStarter(service_environment)
    script = "from django.conf import settings; print('sockets', settings.SCALABLE_MAX_SOCKETS)"

    def start(**settings: str) -> int:
        with (tmp_path / "output").open("wb") as output:
            return starter.start(
                ("scalable", "shell", "--no-imports", "-c", script),
                environment={**os.environ, **service_environment, **settings},
                directory=tmp_path,
                output=output.fileno(),
            )

    try:
        assert start(SCALABLE_LOG_FORMAT="json") == 0
        assert start(SCALABLE_MAX_SOCKETS="invalid") == 0
        assert os.waitpid(start(SCALABLE_MAX_SOCKETS="7"), 0)[1] == 0
    finally:
        starter.stop()
    assert "sockets 7" in (tmp_path / "output").read_text()
