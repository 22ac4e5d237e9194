from collections.abc import Iterator

import pytest

from scalable.client import Admin
from tests.support.cli import Command, command, offline_command

__all__ = ["command", "offline_command"]


@pytest.fixture
def admin(command: Command) -> Iterator[Admin]:
    """The topic `orders` has one segment."""
    assert command("topics", "create", "orders", "-s", "1").status == 0
    with Admin() as client:
        yield client
