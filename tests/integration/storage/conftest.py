"""Fixtures for the storage tests."""

import pytest

from scalable.storage.postgres.backend import PostgresStorage


@pytest.fixture
def storage(transactional_db: None) -> PostgresStorage:
    return PostgresStorage()
