"""End-to-end tests of `./run demo` with real processes."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any, TextIO

import pytest

from launch.data_directory import DataDirectory, exclusive_lock
from launch.embedded import remove_postgres
from launch.ports import free_port
from launch.processes.process import ROOT
from scalable.client import Admin
from tests.support.certificates import LOCAL, Authority
from tests.support.children import user_environment
from tests.support.chromium import CHROMIUM
from tests.support.launched import START_SECONDS, Launched, launched
from tests.support.waiting import wait_until
from tests.system.journeys.dag_watcher import watch_topic

__all__ = ["launched"]

EVENTS = 6_000
FEW_EVENTS = 500
FEWER_EVENTS = 1
SPARK_SECONDS = 600
"""Beside other tests that run Spark, a job can take several minutes."""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.spark,
    pytest.mark.timeout(600),
]


def start_demo(directory: Path, progress: TextIO, *options: str, events: int) -> subprocess.Popen[str]:
    """Start the demo without the test suite's server settings."""
    arguments = ["demo", "--events", str(events), "--json", "--data-dir", str(directory), *options]
    return subprocess.Popen(
        [sys.executable, "-m", "launch", *arguments],
        cwd=ROOT,
        env=user_environment(),
        stdout=subprocess.PIPE,
        stderr=progress,
        text=True,
    )


def wait_for_result(run: subprocess.Popen[str], directory: Path) -> dict[str, Any]:
    """Wait for the demo, check that it succeeded and cleaned up, and return its JSON result."""
    output, _ = run.communicate()
    remove_postgres(directory=directory / "postgres")
    assert run.returncode == 0, (directory / "progress").read_text()[-4_000:]
    assert not (directory / "services.json").exists(), "the demo must stop its instance"
    (line,) = output.splitlines()
    result: dict[str, Any] = json.loads(line)
    return result


def test_demo_scales_topic_and_updates_console(tmp_path: Path) -> None:
    port = free_port()
    with (tmp_path / "progress").open("w+") as progress:
        run = start_demo(tmp_path, progress, "--port", str(port), events=EVENTS)
        seen = watch_topic(
            run, url=f"http://127.0.0.1:{port}", path="public/default/flights", data_directory=tmp_path
        )
        result = wait_for_result(run, tmp_path)
    assert list(result) == [
        *("produced", "consumed", "lost", "duplicated", "out_of_order"),
        *("peak_backlog", "working_consumers", "catch_up_seconds", "splits", "merges"),
        *("epoch", "active_segments", "load_reports", "seconds"),
    ]
    assert result["produced"] == result["consumed"] == EVENTS
    assert (result["lost"], result["duplicated"], result["out_of_order"]) == (0, 0, 0)
    assert result["working_consumers"] > 2
    assert result["catch_up_seconds"] is not None
    assert result["splits"] >= 3
    assert result["merges"] >= 1
    assert result["load_reports"] >= 1
    if CHROMIUM is not None:
        assert not seen.reloaded
        assert len(seen.segments) >= 1 + 2 * 3
        assert "split" in seen.origins


@pytest.mark.nightly
def test_short_demo_with_mutual_tls_waits_for_its_own_load_report(launched: Launched) -> None:
    """Spark is already running for the second run, which finishes publishing before any report."""
    authority = Authority(launched.folder, "authority")
    node = authority.issue("node", *LOCAL)
    files = ("--tls-cert", str(node.cert), "--tls-key", str(node.key), "--tls-client-ca", str(authority.file))
    launched.start(*files, without="--no-demo")
    for events in (FEW_EVENTS, FEWER_EVENTS):
        with (launched.data / "progress").open("w+") as progress:
            run = start_demo(launched.data, progress, events=events)
            output, _ = run.communicate()
            assert run.returncode == 0, (launched.data / "progress").read_text()[-4_000:]
        result = json.loads(output)
        assert result["produced"] == result["consumed"] == events
        assert (result["lost"], result["duplicated"], result["out_of_order"]) == (0, 0, 0)
        assert result["load_reports"] >= 1


@pytest.mark.nightly
def test_sample_traffic_follows_a_failed_demo(launched: Launched) -> None:
    with exclusive_lock(launched.data / "demo-flights.lock", "another demo", ""):
        launched.start(without="--no-replicator")
        wait_until(lambda: launched.output.read_text().count("Ctrl-C") == 2, timeout_seconds=START_SECONDS)
    output = launched.output.read_text()
    assert output.index("is already running") < output.index("sample traffic started")
    assert output.count("login-link") == 1


@pytest.mark.nightly
@pytest.mark.timeout(START_SECONDS + 2 * SPARK_SECONDS)
def test_load_report_appears_without_a_request(launched: Launched) -> None:
    """The lock skips the demo, so the report is about the sample traffic."""
    with exclusive_lock(launched.data / "demo-flights.lock", "another demo", ""):
        launched.start(without="--no-replicator")
        wait_until(lambda: "today's" in launched.output.read_text(), timeout_seconds=SPARK_SECONDS)
    services = DataDirectory(launched.data).running()
    assert services is not None
    with Admin(services.url, services.admin_token) as admin:
        wait_until(
            lambda: admin.list_daily_reports(namespace="public/demo")["reports"],
            timeout_seconds=SPARK_SECONDS,
        )
        week = admin.get_capacity_report("public/demo")["week"]
        assert min(week["messagesIn"], week["bytesOut"], week["storageBytes"], week["segmentHours"]) > 0
