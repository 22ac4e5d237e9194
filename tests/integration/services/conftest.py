"""Fixtures for service tests."""

from collections.abc import Callable, Iterator

import pytest
from django.db import connection

from scalable.storage.registry import SegmentStorage, get_storage


@pytest.fixture
def storage() -> SegmentStorage:
    return get_storage()


@pytest.fixture
def second_connection(transactional_db: None) -> Iterator[Callable[[str], None]]:
    """Return a function that runs SQL in an open transaction on another connection."""
    other = connection.copy()
    other.set_autocommit(False)

    def execute(statement: str) -> None:
        with other.cursor() as cursor:
            cursor.execute(statement)

    yield execute
    other.close()
