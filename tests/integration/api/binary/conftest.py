"""Clients of the live node. They import lazily, because Django is not set up when pytest loads this file."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest

from scalable.client import Admin

if TYPE_CHECKING:
    from tests.support.processes import LiveNode


@pytest.fixture
def client(live_node: LiveNode) -> Iterator[Any]:
    """Apache's classic Python client."""
    from tests.support.classic import connect

    with connect(live_node) as client:
        yield client


@pytest.fixture
def admin(live_node: LiveNode) -> Iterator[Admin]:
    with Admin(live_node.url, live_node.admin_token) as admin:
        yield admin
