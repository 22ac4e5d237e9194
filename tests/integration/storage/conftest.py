"""Fixtures for the storage tests."""

import uuid
from collections.abc import Iterator
from typing import Any

import pytest

from scalable.storage.pulsar.payloads import close_transfers
from scalable.storage.registry import SegmentStorage
from tests.support.pulsar import PulsarCluster
from tests.support.pulsar_storage import WAIT_SECONDS, UploadingStorage

NAMESPACE = f"scalable/test-{uuid.uuid4().hex[:12]}"


@pytest.fixture
def pulsar_storage(
    transactional_db: None, pulsar_cluster: PulsarCluster, settings: Any
) -> Iterator[UploadingStorage]:
    settings.PULSAR_URL, settings.PULSAR_ADMIN_URL = pulsar_cluster.service_url, pulsar_cluster.admin_url
    settings.SCALABLE_PULSAR_NAMESPACE = NAMESPACE
    settings.SCALABLE_PULSAR_INLINE_BYTES = 0
    settings.SCALABLE_PULSAR_TIMEOUT_SECONDS = WAIT_SECONDS
    yield UploadingStorage()
    close_transfers(WAIT_SECONDS)


@pytest.fixture(params=["postgres", pytest.param("pulsar", marks=pytest.mark.pulsar)])
def storage(request: pytest.FixtureRequest, transactional_db: None, settings: Any) -> SegmentStorage:
    if request.param == "postgres":
        return SegmentStorage()
    settings.SCALABLE_PULSAR_CACHE_BYTES = 4_096  # Make all but the newest batches come from the broker.
    backend: UploadingStorage = request.getfixturevalue("pulsar_storage")
    return backend
