"""Fixtures that start Celery workers with fault injection."""

from collections.abc import Iterator

import pytest
import redis

from tests.support.processes import ProcessFactory
from tests.system.faults.workers import Workers


@pytest.fixture
def broker(redis_url: str) -> Iterator[redis.Redis]:
    """Connect to the broker through which the workers report faults."""
    with redis.Redis.from_url(redis_url, socket_timeout=None) as client:
        yield client


@pytest.fixture
def workers(processes: ProcessFactory, service_environment: dict[str, str]) -> Workers:
    return Workers(processes, service_environment)
