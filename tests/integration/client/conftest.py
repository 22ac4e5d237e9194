"""Fixtures for SDK tests that run against a live node."""

from collections.abc import Iterator
from itertools import count

import pytest

from launch.processes.process import ManagedProcess
from scalable.client import Admin
from tests.support.processes import LiveNode

_numbers = count(1)


@pytest.fixture
def admin(live_node: LiveNode) -> Iterator[Admin]:
    with Admin(live_node.url, live_node.admin_token) as client:
        yield client


@pytest.fixture
def worker(celery_worker_process: ManagedProcess) -> ManagedProcess:
    """The worker that runs splits and merges."""
    return celery_worker_process


@pytest.fixture
def topic(admin: Admin) -> str:
    """A new single-segment topic with autoscaling disabled."""
    name = f"topic://public/default/client-{next(_numbers)}"
    admin.create_topic(name)
    admin.set_policy(name, {"enabled": False})
    return name
