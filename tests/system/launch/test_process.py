"""Readiness, shutdown, watchdog and logs of child processes."""

import json
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from launch.processes import watchdog as watchdog_script
from launch.processes.logs import LogCheck, RotatingLog
from launch.processes.process import ROOT, LaunchError, ManagedProcess, Watchdog
from tests.support.children import alive, child, kill_hard, spec
from tests.support.waiting import wait_until
from tools.sandbox import Sandbox

pytestmark = pytest.mark.core

SLEEPER = "import time; time.sleep(600)"
WITH_GRANDCHILD = (
    "import subprocess, sys, time, pathlib\n"
    "inner = subprocess.Popen([sys.executable, '-c', 'import time; time.sleep(600)'])\n"
    "pathlib.Path({path!r}).write_text(str(inner.pid))\n"
    "time.sleep(600)\n"
)
IGNORES_SIGTERM = (
    "import signal, time, pathlib\n"
    "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
    "pathlib.Path({path!r}).write_text('x')\n"
    "time.sleep(600)\n"
)


def test_sandbox_startup_failure_includes_output() -> None:
    sandbox = Sandbox()
    try:
        with pytest.raises(LaunchError, match=r"(?s)exited with status 3.*the cause of it"):
            sandbox.run(
                spec("import sys; print('the cause of it', flush=True); sys.exit(3)", ready=lambda: False)
            )
    finally:
        sandbox.stop()


def test_start_waits_for_readiness_probe(tmp_path: Path) -> None:
    ready_file = tmp_path / "sign"
    script = (
        f"import time, pathlib; time.sleep(0.3); pathlib.Path({str(ready_file)!r}).touch(); time.sleep(600)"
    )
    with child(spec(script, ready=ready_file.exists), tmp_path) as process:
        assert ready_file.exists()
        assert alive(process.pid)
    assert not alive(process.pid)


def test_startup_failure_includes_output(tmp_path: Path) -> None:
    process = child(spec("raise SystemExit('no disk')", ready=lambda: False), tmp_path)
    with pytest.raises(LaunchError, match="exited with status 1 while starting") as caught:
        process.start()
    assert "no disk" in caught.value.hint


@pytest.mark.parametrize("end", ["\\n", ""], ids=["with newline", "without newline"])
def test_startup_failure_waits_for_delayed_output(
    tmp_path: Path, end: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = f"import sys; sys.stderr.write('no disk{end}'); sys.exit(1)"
    process = child(spec(script, ready=lambda: False), tmp_path)
    write = process.log.write

    def late(chunk: bytes) -> None:
        process.wait(10)
        threading.Event().wait(0.2)
        write(chunk)

    monkeypatch.setattr(process.log, "write", late)
    with pytest.raises(LaunchError, match="exited with status 1 while starting") as caught:
        process.start()
    assert "no disk" in caught.value.hint


def test_child_is_stopped_after_readiness_timeout(tmp_path: Path) -> None:
    process = child(spec(SLEEPER, ready=lambda: False, ready_timeout_seconds=0.3), tmp_path)
    with pytest.raises(LaunchError, match=r"not ready within 0\.3 s"):
        process.start()
    assert not alive(process.pid)


def test_stop_kills_grandchildren(tmp_path: Path) -> None:
    pid_file = tmp_path / "inner"
    script = WITH_GRANDCHILD.format(path=str(pid_file))
    with child(spec(script, ready=lambda: pid_file.exists() and pid_file.read_text() != ""), tmp_path):
        inner = int(pid_file.read_text())
        assert alive(inner)
    wait_until(lambda: not alive(inner))


def test_child_ignoring_sigterm_is_killed(tmp_path: Path) -> None:
    ready_file = tmp_path / "sign"
    script = IGNORES_SIGTERM.format(path=str(ready_file))
    process = child(spec(script, ready=ready_file.exists, stop_timeout_seconds=0.3), tmp_path)
    process.start()
    process.stop()
    assert process.returncode == -signal.SIGKILL


def test_stop_is_idempotent(tmp_path: Path) -> None:
    process = child(spec(SLEEPER), tmp_path)
    process.stop()
    process.start()
    process.stop()
    process.stop()
    assert not alive(process.pid)


@pytest.mark.parametrize("script", [SLEEPER, IGNORES_SIGTERM])
def test_watchdog_stops_children_of_killed_parent(tmp_path: Path, script: str) -> None:
    pid_file, ready_file = tmp_path / "note", tmp_path / "sign"
    parent = (
        "import json, sys, time\n"
        "from pathlib import Path\n"
        "from launch.processes.process import Watchdog\n"
        "from launch.processes.logs import RotatingLog\n"
        "from launch.processes.process import ManagedProcess\n"
        "from tests.support.children import spec\n"
        "folder, script = Path(sys.argv[1]), sys.argv[2]\n"
        "log = RotatingLog(folder / 'log', name='x')\n"
        "description = spec(script, stop_timeout_seconds=0.5)\n"
        "process = ManagedProcess(description, log=log, watchdog=Watchdog())\n"
        "process.start()\n"
        "(folder / 'new').write_text(json.dumps(process.pid)); (folder / 'new').rename(folder / 'note')\n"
        "time.sleep(600)\n"
    )
    arguments = [sys.executable, "-c", parent, str(tmp_path), script.format(path=str(ready_file))]
    with subprocess.Popen(arguments, cwd=ROOT) as running:
        wait_until(pid_file.exists)
        wait_until(lambda: script is SLEEPER or ready_file.exists())
        pid = int(json.loads(pid_file.read_text()))
        assert alive(pid)
        kill_hard(running.pid)
    wait_until(lambda: not alive(pid))


def test_restarted_watchdog_knows_all_children(tmp_path: Path) -> None:
    watchdog = Watchdog()
    with child(spec(SLEEPER), tmp_path, watchdog=watchdog) as first:
        kill_hard(watchdog.pid)
        wait_until(lambda: not alive(watchdog.pid))
        with child(spec(SLEEPER), tmp_path, watchdog=watchdog) as second:
            watchdog.close()
            wait_until(lambda: not alive(first.pid) and not alive(second.pid))


def test_exit_is_detected_while_grandchild_holds_pipe(tmp_path: Path) -> None:
    pid_file = tmp_path / "inner"
    ended: list[ManagedProcess] = []
    script = WITH_GRANDCHILD.format(path=str(pid_file))
    process = child(
        spec(script, ready=lambda: pid_file.exists() and pid_file.read_text() != ""), tmp_path, ended.append
    )
    with process:
        kill_hard(process.pid)
        wait_until(lambda: ended == [process])
        assert alive(int(pid_file.read_text()))


def test_log_is_prefixed_and_rotated(tmp_path: Path) -> None:
    log = RotatingLog(tmp_path / "web.log", name="web", limit_bytes=1_000)
    for number in range(200):
        log.write(f"line {number}\n".encode())
    assert log.tail(1).endswith("web     | line 199")
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) <= 2_000


def test_overlong_line_is_flushed(tmp_path: Path) -> None:
    log = RotatingLog(tmp_path / "web.log", name="web")
    for _ in range(40):
        log.write(b"x" * 10_000)
    assert (tmp_path / "web.log").stat().st_size > 300_000


TRACEBACK = b"\nTraceback (most recent call last):\n  File\n"
ERRORS = [
    b"2026-12-26 01:00:00,123 ERROR scalable.node: Failed" + TRACEBACK + b"KeyError: 1",
    b"26/12/26 01:00:00 ERROR Executor: Task failed",
    b"2026-12-26 01:00:00.123 UTC [17] FATAL:  out of memory",
    b'{"asctime": "2026-12-26 01:00:00,123", "levelname": "CRITICAL", "message": "Failed"}',
    b"INFO client: Started" + TRACEBACK + b"KeyError: 2",
    b"Exception in thread heartbeat:" + TRACEBACK + b"KeyError: 3",
]
HARMLESS = [
    b"2026-12-26 01:00:00,123 INFO scalable.access: GET /topics/ERROR 200",
    b"2026-12-26 01:00:00,123 WARNING scalable: Retrying" + TRACEBACK + b"OSError",
    b"2026-12-26 01:00:00,123 ERROR scalable: Lost" + TRACEBACK + b"InjectedError",
]


def test_log_check_counts_each_new_error_once_across_a_rotation(tmp_path: Path) -> None:
    log = RotatingLog(tmp_path / "web.log", name="web", limit_bytes=1_200)
    log.write(ERRORS[0] + b"\n")
    check = LogCheck(tmp_path, expected=["InjectedError"])
    for record in (*ERRORS, *HARMLESS):
        log.write(record + b"\n")
        check.update()
    assert (tmp_path / "web.log.1").exists()
    assert check.counts() == {"restarts": 0, "errors_logged": len(ERRORS)}
    assert check.examples[0].endswith("Failed | KeyError: 1")


def test_stop_ignores_reused_pid(tmp_path: Path) -> None:
    ended = child(spec("pass"), tmp_path)
    ended.spawn()
    assert ended.wait(60) == 0
    with subprocess.Popen([sys.executable, "-c", SLEEPER], start_new_session=True) as unrelated:
        assert ended._process is not None
        ended._process.pid = unrelated.pid  # Simulate PID reuse.
        ended.stop()
        assert unrelated.poll() is None
        unrelated.kill()


@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="requires /proc")
def test_watchdog_ignores_reused_pid() -> None:
    with subprocess.Popen([sys.executable, "-c", SLEEPER], start_new_session=True) as unrelated:
        watchdog_script._stop(unrelated.pid, "1", signal.SIGTERM, 0.0)
        assert unrelated.poll() is None
        watchdog_script._stop(unrelated.pid, watchdog_script.start_time(unrelated.pid), signal.SIGTERM, 60.0)
        assert unrelated.wait(60) == -signal.SIGTERM
