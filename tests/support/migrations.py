"""Let a test migrate back and forth in the database session that later tests use."""

from collections.abc import Generator
from typing import Any

import psycopg
import pytest
from django.db import connections
from django.db.models.signals import post_migrate
from django.dispatch import receiver

_migrated: set[psycopg.Connection[Any]] = set()


@receiver(post_migrate)
def discard_plans(using: str, plan: object = None, **_: object) -> None:
    """PostgreSQL keeps the plans that use a function's row type, even if its columns are replaced."""
    if plan:
        _migrated.add(session := connections[using].connection)
        session.execute("DISCARD PLANS")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown() -> Generator[None]:
    """The test's rollback replaces the columns again."""
    try:
        return (yield)
    finally:
        while _migrated:
            if not (session := _migrated.pop()).closed:
                session.execute("DISCARD PLANS")
