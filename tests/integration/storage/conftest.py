"""Ports for the suite of the data plane port (the one on a second database is `external_port`)."""

from collections.abc import Iterator

import pytest

from scalable.storage.memory import MemorySegments
from scalable.storage.postgres.backend import PostgresStorage
from tests.integration.storage.samples import remove_samples


@pytest.fixture
def postgres_storage(transactional_db: None) -> Iterator[PostgresStorage]:
    """Return the port on the metadata database, whose tables the migrations made."""
    port = PostgresStorage()
    yield port
    remove_samples(port)


@pytest.fixture
def memory_port() -> MemorySegments:
    """Return the port in memory."""
    return MemorySegments()
