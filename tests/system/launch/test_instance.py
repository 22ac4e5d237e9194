"""Start, stop and kill complete instances."""

import json
import signal
import socket
import stat
import subprocess
import sys
import urllib.request
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import httpx
import psutil
import pytest

from launch import commands
from launch.embedded import remove_postgres
from launch.ports import HOST, PortReservations, is_free
from launch.processes.logs import DATABASE_OUTAGE, KILLED_CLIENT, UNPLANNED_RESTART, VALKEY_OUTAGE
from launch.processes.process import ROOT
from scalable.client import Admin
from tests.system.launch.children import MARK, kill_hard, marked, user_environment, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
START_SECONDS = 180


class Launched:
    """A `./run up` process with its own data directory."""

    def __init__(self, folder: Path) -> None:
        self.data = folder / "data"
        self.mark = uuid.uuid4().hex
        self.output = folder / "output"
        self.process: subprocess.Popen[bytes] | None = None
        self.folder = folder
        self.environment: dict[str, str] = {}

    def start(self, *options: str, without: str = "--no-spark", with_replicator: bool = False) -> None:
        command = [sys.executable, "-m", "launch", "up", without, "--data-dir", str(self.data), *options]
        command += [] if with_replicator else ["--no-replicator"]
        with self.output.open("wb") as output:
            self.process = subprocess.Popen(
                command,
                env={**user_environment(), "PYTHONPATH": str(ROOT), MARK: self.mark, **self.environment},
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        wait_until(self._started_or_exited, seconds=START_SECONDS)
        assert self.process.poll() is None, self.output.read_text()

    @property
    def admin_token(self) -> str:
        return (self.data / "admin-token").read_text().strip()

    def _started_or_exited(self) -> bool:
        assert self.process is not None
        return self.process.poll() is not None or "Console" in self.output.read_text()

    @property
    def url(self) -> str:
        return str(json.loads((self.data / "services.json").read_text())["url"])

    @property
    def urls(self) -> list[str]:
        return [str(url) for url in json.loads((self.data / "services.json").read_text())["urls"]]

    def signal(self, number: signal.Signals) -> int:
        """Signal only the supervisor and return its exit status."""
        assert self.process is not None
        self.process.send_signal(number)
        return self.process.wait(60)

    def children(self, *words: str) -> list[psutil.Process]:
        """Return the processes whose command line has all the words, oldest first."""
        found = [p for p in marked(self.mark) if all(word in command_line(p) for word in words)]
        return sorted(found, key=lambda process: float(process.create_time()))

    def child(self, *words: str) -> psutil.Process:
        """Return the child whose command line has all the words."""
        found = self.children(*words)
        assert found, f"no process with {words}"
        return found[0]

    def replaced(self, gone: psutil.Process, *words: str) -> bool:
        """Return whether a new process has replaced `gone`."""
        pids = [process.pid for process in self.children(*words)]
        return gone.pid not in pids and pids != []

    def clean(self) -> None:
        if self.process is not None and self.process.poll() is None:
            self.signal(signal.SIGTERM)
        remove_postgres(directory=self.data / "postgres")


def command_line(process: psutil.Process) -> str:
    """Return the command line, or an empty string if the process has exited."""
    try:
        return " ".join(process.cmdline())
    except psutil.Error:
        return ""


@pytest.fixture
def launched(tmp_path: Path) -> Iterator[Launched]:
    instance = Launched(tmp_path)
    yield instance
    instance.clean()


def is_healthy(url: str) -> bool:
    try:
        with urllib.request.urlopen(f"{url}/livez", timeout=20) as response:
            return bool(response.status == 200)
    except OSError:
        return False


@pytest.mark.spark
def test_instance_starts_and_stops_cleanly_on_sigterm(launched: Launched) -> None:
    launched.start(without="--no-demo")
    assert is_healthy(launched.url)
    for name in ("admin-token", "system-token", "admin-password", "secret-key", "token-secret"):
        assert stat.S_IMODE((launched.data / name).stat().st_mode) == 0o600, name
    assert (launched.data / "admin-password").read_text().strip() in launched.output.read_text()
    secrets = {(launched.data / name).read_text().strip() for name in ("secret-key", "token-secret")}
    reporter = launched.child("spark.streaming.load_report").environ()
    assert secrets.isdisjoint(reporter.values())
    assert not {"DATABASE_URL", "REDIS_URL"} & set(reporter)
    assert launched.signal(signal.SIGTERM) == 0
    assert marked(launched.mark) == []


def test_printed_login_link_works_once_and_is_not_logged(launched: Launched) -> None:
    launched.start()
    token = launched.output.read_text().partition(f"{launched.url}/login#token=")[2].split()[0]
    for expected_status in (200, 401):
        with httpx.Client(base_url=launched.url, trust_env=False, timeout=60) as client:
            csrf_token = client.get("/login").cookies["csrftoken"]
            client.post("/login", data={"link_token": token, "csrfmiddlewaretoken": csrf_token})
            assert client.get("/admin/v2/scalable-cluster/health").status_code == expected_status
    assert not (launched.data / "login-token").exists()
    assert all(token not in log.read_text() for log in (launched.data / "logs").iterdir())


def test_second_ctrl_c_does_not_interrupt_shutdown(launched: Launched) -> None:
    launched.start()
    assert launched.process is not None
    launched.process.send_signal(signal.SIGINT)
    assert launched.signal(signal.SIGINT) == 0
    assert launched.output.read_text().rstrip().endswith("stopped")
    assert marked(launched.mark) == []


def test_restart_after_supervisor_is_killed(launched: Launched) -> None:
    launched.start()
    first_password = (launched.data / "admin-password").read_text()
    launched.signal(signal.SIGKILL)
    launched.start()  # The new launcher must wait for the old watchdog.
    assert is_healthy(launched.url)
    assert (launched.data / "admin-password").read_text() == first_password
    assert first_password.strip() not in launched.output.read_text()
    assert launched.signal(signal.SIGTERM) == 0
    assert marked(launched.mark) == []


def test_restart_after_supervisor_and_watchdog_are_killed(launched: Launched) -> None:
    launched.start()
    watchdog = launched.child("watchdog.py")
    kill_hard(watchdog.pid)
    launched.signal(signal.SIGKILL)
    launched.start()
    assert is_healthy(launched.url)
    assert launched.signal(signal.SIGTERM) == 0
    assert marked(launched.mark) == []


@pytest.mark.expected_errors(UNPLANNED_RESTART, DATABASE_OUTAGE, VALKEY_OUTAGE, KILLED_CLIENT)
def test_every_service_is_restarted(launched: Launched) -> None:
    launched.start(with_replicator=True)
    application = (("uvicorn",), ("celery", "worker"), ("celery", "beat"), ("scalable", "replicate"))
    for words in (*application, ("valkey",), ("postgres", "-D")):
        before = launched.child(*words)
        kill_hard(before.pid)
        wait_until(partial(launched.replaced, before, *words), seconds=90)
        wait_until(lambda: is_healthy(launched.url), seconds=90)


@pytest.mark.expected_errors(f"^web.*{UNPLANNED_RESTART}", KILLED_CLIENT)
def test_node_restarts_independently_on_same_port(launched: Launched) -> None:
    launched.start("--nodes", "2", "--workers", "2")
    urls = launched.urls
    assert len(set(urls)) == 2
    assert all(is_healthy(url) and url in launched.output.read_text() for url in urls)
    nodes, workers = launched.children("uvicorn"), launched.children("celery", "worker")
    assert (len(nodes), len(workers)) == (2, 2)
    port = urls[1].rpartition(":")[2]
    second = launched.child("uvicorn", port)
    kill_hard(second.pid)
    wait_until(partial(launched.replaced, second, "uvicorn", port), seconds=90)
    wait_until(lambda: is_healthy(urls[1]), seconds=90)
    assert all(process.is_running() for process in (*nodes, *workers) if process.pid != second.pid)
    assert launched.signal(signal.SIGTERM) == 0
    launched.start("--nodes", "2")
    assert launched.urls == urls


@pytest.mark.parametrize("option", ["--nodes", "--workers"])
@pytest.mark.parametrize("number", ["0", "-1", "17", "two"])
def test_invalid_process_count_is_rejected(
    option: str, number: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        commands.up([f"{option}={number}"])
    assert f"{number!r} is not a number between 1 and 16" in capsys.readouterr().err


def test_two_instances_start_concurrently(launched: Launched, tmp_path: Path) -> None:
    (tmp_path / "second").mkdir()
    second = Launched(tmp_path / "second")
    try:
        with ThreadPoolExecutor() as threads:
            list(threads.map(Launched.start, (launched, second)))
        for each in (launched, second):
            with Admin(each.url, each.admin_token) as admin:
                admin.create_topic("topic://public/default/mine")
        assert launched.url != second.url
        assert is_healthy(launched.url)
        assert is_healthy(second.url)
        assert launched.signal(signal.SIGTERM) == 0
        assert is_healthy(second.url)
    finally:
        second.clean()
    assert marked(second.mark) == []


@pytest.mark.expected_errors(f"^web.*{UNPLANNED_RESTART}", KILLED_CLIENT)
def test_port_stays_reserved_during_node_restart(launched: Launched) -> None:
    launched.start()
    node, port = launched.child("uvicorn"), int(launched.url.rpartition(":")[2])
    others = PortReservations(HOST)
    kill_hard(node.pid)
    wait_until(lambda: is_free(port))
    assert not others.reserve(port)
    wait_until(lambda: is_healthy(launched.url), seconds=90)
    assert launched.signal(signal.SIGTERM) == 0
    assert others.reserve(port)
    others.release()


def test_port_in_use_is_reported_with_hint(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        result = subprocess.run(
            [sys.executable, "-m", "launch", "up", "--port", port, "--data-dir", str(tmp_path / "data")],
            cwd=ROOT,
            env=user_environment(),
            capture_output=True,
            text=True,
            check=False,
        )
    assert result.returncode == 1
    assert result.stderr.splitlines() == [
        f"error: port {port} is in use or requires privileges",
        "hint: choose another port with --port",
    ]
