"""`cluster smoke-test`. The chart's test runs it with Spark."""

import signal
from collections.abc import Iterator

import pytest

from scalable.client import Admin
from tests.support.cli import Command
from tests.support.processes import LiveNode, ProcessFactory, token


@pytest.fixture
def owner(command: Command, live_node: LiveNode) -> Iterator[Command]:
    """Run the test with the least permission, and check that it leaves no namespace."""
    arguments = ("--token", token("owner"), "cluster", "smoke-test", "--tenant", "acme")
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_tenant("acme", admin_roles=["owner"])
        yield lambda *options: command(*arguments, *options)
        assert admin.list_namespaces("acme") == []


@pytest.mark.nightly
@pytest.mark.usefixtures("celery_worker_process")
def test_working_deployment_passes(owner: Command) -> None:
    result = owner("--no-spark")
    assert result.status == 0, result.err
    assert "ok  consume in order" in result.out


@pytest.mark.nightly
def test_missing_load_reporter_is_named(owner: Command) -> None:
    result = owner("--step-timeout", "8")
    assert result.status == 1
    assert 'The step "measure the load with Spark" failed' in result.err


@pytest.mark.nightly
def test_wrong_token_fails_the_first_step(command: Command) -> None:
    result = command("--token", "wrong", "cluster", "smoke-test")
    assert result.status == 1
    assert 'The step "connect" failed' in result.err


@pytest.mark.nightly
def test_node_without_valkey_fails(offline_command: Command, processes: ProcessFactory) -> None:
    node = processes.node(REDIS_URL="redis://127.0.0.1:1/0")
    result = offline_command("--url", node.url, "--token", node.admin_token, "cluster", "smoke-test")
    assert result.status == 1
    assert "REDIS_URL" in result.err


@pytest.mark.nightly
def test_sigterm_cleans_up(owner: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    create_namespace = Admin.create_namespace

    def terminate_and_create(admin: Admin, namespace: str) -> None:
        signal.raise_signal(signal.SIGTERM)
        create_namespace(admin, namespace)

    monkeypatch.setattr(Admin, "create_namespace", terminate_and_create)
    assert owner().status == 130
