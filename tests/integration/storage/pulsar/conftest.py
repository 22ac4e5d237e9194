from collections.abc import Iterator

import pytest

from scalable.pulsar.admin import PulsarAdmin
from scalable.storage.types import SegmentKey
from tests.support.pulsar import PulsarCluster
from tests.support.pulsar_storage import UploadingStorage, storage
from tests.support.storage import new_store


@pytest.fixture
def key(pulsar_storage: UploadingStorage) -> SegmentKey:
    return new_store(storage)


@pytest.fixture
def admin(pulsar_cluster: PulsarCluster) -> Iterator[PulsarAdmin]:
    with pulsar_cluster.admin() as client:
        yield client
