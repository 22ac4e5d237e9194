"""Start, stop and kill complete instances."""

import signal
import socket
import stat
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import httpx
import pytest

from launch import commands
from launch.ports import HOST, PortReservations, is_free
from launch.processes.logs import KILLED_CLIENT, UNPLANNED_RESTART
from launch.processes.process import ROOT
from scalable.client import Admin
from scalable.pulsar.protocol.commands import Connected
from tests.support.binary import RawClient, connect_command
from tests.support.children import kill_hard, marked, user_environment
from tests.support.launched import Launched, is_healthy, launched
from tests.support.waiting import wait_until

__all__ = ["launched"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.nightly
@pytest.mark.spark
@pytest.mark.fresh_servers
def test_instance_starts_and_stops_cleanly_on_sigterm(launched: Launched) -> None:
    launched.start(without="--no-demo")
    assert is_healthy(launched.url)
    for name in ("admin-token", "system-token", "admin-password", "secret-key", "token-secret"):
        assert stat.S_IMODE((launched.data / name).stat().st_mode) == 0o600, name
    assert (launched.data / "admin-password").read_text().strip() not in launched.output.read_text()
    for name in (".", "logs", "spark", "valkey"):
        assert not (launched.data / name).stat().st_mode & 0o066, name
    secrets = {(launched.data / name).read_text().strip() for name in ("secret-key", "token-secret")}
    reporter = launched.child("report_load").environ()
    assert secrets.isdisjoint(reporter.values())
    assert not {"DATABASE_URL", "REDIS_URL"} & set(reporter)
    check_login_link_works_once_and_is_not_logged(launched)
    assert launched.signal(signal.SIGTERM) == 0
    assert marked(launched.mark) == []


def check_login_link_works_once_and_is_not_logged(launched: Launched) -> None:
    token = (launched.data / "login-link").read_text().partition(f"{launched.url}/login#token=")[2].split()[0]
    assert token not in launched.output.read_text()
    for expected_status in (200, 401):
        with httpx.Client(base_url=launched.url, trust_env=False, timeout=60) as client:
            csrf_token = client.get("/login").cookies["csrftoken"]
            client.post("/login", data={"link_token": token, "csrfmiddlewaretoken": csrf_token})
            assert client.get("/admin/v2/scalable-cluster/health").status_code == expected_status
    assert not (launched.data / "login-token").exists()
    assert all(token not in log.read_text() for log in (launched.data / "logs").iterdir())


@pytest.mark.nightly
def test_restart_after_kills_and_stop_despite_second_ctrl_c(launched: Launched) -> None:
    launched.start()
    first_password = (launched.data / "admin-password").read_text()
    kill_hard(launched.child("watchdog.py").pid)
    launched.signal(signal.SIGKILL)
    launched.start()  # Without the watchdog, the new launcher itself must stop the old processes.
    assert is_healthy(launched.url)
    assert (launched.data / "admin-password").read_text() == first_password
    assert first_password.strip() not in launched.output.read_text()

    assert launched.process is not None
    launched.process.send_signal(signal.SIGINT)
    assert launched.signal(signal.SIGINT) == 0
    assert launched.output.read_text().rstrip().endswith("stopped")
    assert marked(launched.mark) == []


@pytest.mark.nightly
@pytest.mark.expected_errors(f"^web.*{UNPLANNED_RESTART}", KILLED_CLIENT)
def test_node_restarts_independently_on_its_reserved_port(launched: Launched) -> None:
    launched.start("--nodes", "2", "--workers", "2")
    urls = launched.urls
    assert len(set(urls)) == len(set(launched.binary_urls)) == 2
    assert all(is_healthy(url) and url in launched.output.read_text() for url in urls)
    nodes, workers = launched.children("scalable serve"), launched.children("scalable", "worker")
    assert (len(nodes), len(workers)) == (2, 2)
    port = urls[1].rpartition(":")[2]
    second = launched.child("scalable serve", port)
    others = PortReservations(HOST)
    kill_hard(second.pid)
    wait_until(lambda: is_free(int(port)))
    assert not others.reserve(int(port))
    wait_until(partial(launched.replaced, second, "scalable serve", port))
    wait_until(lambda: is_healthy(urls[1]))
    assert all(process.is_running() for process in (*nodes, *workers) if process.pid != second.pid)
    assert launched.signal(signal.SIGTERM) == 0
    assert others.reserve(int(port))
    others.release()


@pytest.mark.nightly
@pytest.mark.parametrize("option", ["--nodes", "--workers"])
@pytest.mark.parametrize("number", ["0", "-1", "17", "two"])
def test_invalid_process_count_is_rejected(
    option: str, number: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        commands.up([f"{option}={number}"])
    assert f"{number!r} is not a number between 1 and 16" in capsys.readouterr().err


@pytest.mark.fresh_servers  # A copied database would give one instance a head start.
@pytest.mark.nightly
def test_two_instances_start_concurrently(launched: Launched, tmp_path: Path) -> None:
    (tmp_path / "second").mkdir()
    second = Launched(tmp_path / "second")
    try:
        with ThreadPoolExecutor() as threads:
            list(threads.map(Launched.start, (launched, second)))
        for each in (launched, second):
            with Admin(each.url, each.admin_token) as admin:
                admin.create_topic("topic://public/default/mine")
            with RawClient(each.binary_urls[0], None) as client:  # At most one of them has the usual port.
                client.request(connect_command(each.admin_token), Connected)
            assert each.binary_urls[0] in each.output.read_text()
        assert launched.url != second.url
        assert is_healthy(launched.url)
        assert is_healthy(second.url)
        assert launched.signal(signal.SIGTERM) == 0
        assert is_healthy(second.url)
    finally:
        second.clean()
    assert marked(second.mark) == []


@pytest.mark.nightly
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
