"""Fixtures for several installations. They import lazily, because Django may not be set up yet."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest
from pytest_django import DjangoDbBlocker

from tests.support.databases import MigratedSandbox

if TYPE_CHECKING:
    from tests.support.replication import Link, Site, Sites


@pytest.fixture
def sites(
    sandbox: MigratedSandbox, django_db_blocker: DjangoDbBlocker, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Sites]:
    from tests.support.replication import running_sites

    with django_db_blocker.unblock():
        yield from running_sites(sandbox, monkeypatch)


@pytest.fixture
def east(sites: Sites) -> Site:
    return sites.add("east")


@pytest.fixture
def west(sites: Sites) -> Site:
    return sites.add("west")


@pytest.fixture
def link(east: Site, west: Site) -> Link:
    """The link from east to west of a topic with one segment, which only east has so far."""
    east.create_topic()
    return east.replicate_to(west)
