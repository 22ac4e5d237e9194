"""A component that answers but cannot work is not healthy."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from launch.embedded.valkey import embedded_valkey
from scalable.services import cluster
from scalable.services.diagnosis.findings import find_service_problems
from scalable.services.operations import executor
from tasks import jobs, monitoring
from tests.support.processes import ProcessFactory
from tests.support.receiver import receive_webhooks
from tests.support.rest.client import Rest
from tests.support.waiting import wait_until

WAIT_SECONDS = 90


@pytest.fixture
def url(processes: ProcessFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The URL of a Valkey server that the test may break."""
    monkeypatch.setattr(cluster, "REDIS_TIMEOUT_SECONDS", WAIT_SECONDS)
    service = embedded_valkey(directory=tmp_path / "valkey", durable=False)
    processes.run(service.spec)
    return service.url


@pytest.fixture
def valkey(url: str) -> Iterator[redis.Redis]:
    with redis.Redis.from_url(url) as client:
        yield client


def read_statuses(*kinds: str) -> set[str]:
    return {each.status for each in cluster.check_health().components if each.kind in kinds}


def read_fixes() -> dict[str, str]:
    findings = find_service_problems(cluster.check_health())
    return {each.details["cause"]: each.fix for each in findings if each.details["cause"] != "spark"}


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("command", "status", "reason"),
    [
        ("CONFIG SET maxmemory 1", "full", "Raise its maxmemory"),
        ("REPLICAOF 127.0.0.1 1", "failing", "read only replica"),
        ("CONFIG SET min-replicas-to-write 1", "failing", "Not enough good replicas"),
        ("ACL SETUSER default resetchannels", "failing", "channel"),
    ],
)
def test_valkey_that_refuses_work_is_the_only_problem(
    url: str, valkey: Any, settings: Any, command: str, status: str, reason: str
) -> None:
    settings.SCALABLE_REDIS_URL = url
    assert read_statuses("valkey") == {"healthy"}

    valkey.execute_command(*command.split())
    assert read_statuses("valkey") == {status}
    assert reason in read_fixes()["valkey"]

    for fault in ("", "It cannot use Valkey."):
        cluster.record_heartbeat("worker", "worker-1", fault=fault)
        cluster.record_heartbeat("beat", "beat", fault=fault)
        assert list(read_fixes()) == ["valkey"]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.expected_errors("Message Error", "maxmemory")
def test_worker_and_beat_report_that_they_cannot_use_valkey(
    processes: ProcessFactory, url: str, valkey: redis.Redis
) -> None:
    """The health check uses another server, as if the fault affected only these two processes."""
    processes.worker(REDIS_URL=url)
    processes.beat(REDIS_URL=url)
    wait_until(lambda: read_statuses("worker", "beat") == {"healthy"}, timeout_seconds=WAIT_SECONDS)

    valkey.config_set("maxmemory", 1)
    wait_until(lambda: read_statuses("worker", "beat") == {"failing"}, timeout_seconds=WAIT_SECONDS)
    fixes = read_fixes()
    assert "cannot take tasks" in fixes["worker"]
    assert "cannot queue tasks" in fixes["beat"]

    valkey.config_set("maxmemory", 0)
    wait_until(lambda: read_statuses("worker", "beat") == {"healthy"}, timeout_seconds=WAIT_SECONDS)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.expected_errors("maxmemory")
def test_webhook_hears_that_valkey_is_full(processes: ProcessFactory, url: str, valkey: redis.Redis) -> None:
    processes.worker(REDIS_URL=url)
    wait_until(lambda: read_statuses("worker") == {"healthy"}, timeout_seconds=WAIT_SECONDS)
    valkey.config_set("maxmemory", 1)

    with receive_webhooks() as receiver:
        assert Rest().call("PUT", "/admin/v2/webhooks/ops", {"url": receiver.url}).status_code == 200
        wait_until(lambda: "Valkey is full." in str(receiver.payloads), timeout_seconds=WAIT_SECONDS)

    valkey.config_set("maxmemory", 0)


@pytest.mark.nightly
def test_worker_reports_that_all_its_threads_stay_busy(
    processes: ProcessFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_slowly(**_: object) -> None:
        assert not monitoring.find_worker_fault(threads=1)
        monkeypatch.setattr(monitoring, "MAX_BUSY_SECONDS", 0)
        assert not monitoring.find_worker_fault(threads=2)
        assert "threads are busy" in monitoring.find_worker_fault(threads=1)

    monkeypatch.setattr(executor, "drive_operation", run_slowly)
    jobs.drive.apply(("operation",), throw=True)

    assert monitoring.MAX_BUSY_SECONDS == 0
    assert not monitoring.find_worker_fault(threads=1)
