"""Data planes inside the metadata database and outside it; somebody else's transaction."""

from collections.abc import Callable, Iterator

import pytest
from django.db import connection

from scalable.storage.base import SegmentStorage
from scalable.storage.memory import MemorySegments
from scalable.storage.registry import override_storage
from tests.support.services.mortal import MortalSegments
from tests.support.services.ports import PORTS


@pytest.fixture(params=PORTS)
def port(request: pytest.FixtureRequest) -> Iterator[SegmentStorage]:
    """The data plane inside the metadata database, then one outside it."""
    with override_storage(PORTS[request.param]()) as chosen:
        yield chosen


@pytest.fixture
def external() -> Iterator[MemorySegments]:
    """A data plane outside the metadata database."""
    memory = MemorySegments()
    with override_storage(memory):
        yield memory


@pytest.fixture
def mortal() -> Iterator[MortalSegments]:
    """A data plane outside the metadata database whose caller may die."""
    port = MortalSegments()
    with override_storage(port):
        yield port


@pytest.fixture
def second_connection(transactional_db: None) -> Iterator[Callable[[str], None]]:
    """A connection of somebody else, with a transaction open."""
    other = connection.copy()
    other.set_autocommit(False)

    def execute(statement: str) -> None:
        with other.cursor() as cursor:
            cursor.execute(statement)

    yield execute
    other.close()
