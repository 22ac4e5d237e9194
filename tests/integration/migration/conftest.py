"""Fixtures for migrations. They import lazily, because Django is not set up when pytest loads this file."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest
from django.test import override_settings

from tests.support.cli import command, offline_command

if TYPE_CHECKING:
    from tests.support.in_place_migration import ClassicTopic
    from tests.support.migration import Source
    from tests.support.pulsar import PulsarCluster
    from tests.support.rest.client import Rest

__all__ = ["command", "offline_command"]


@pytest.fixture
def source(pulsar_cluster: PulsarCluster) -> Iterator[Source]:
    from tests.support.migration import new_source

    with new_source(pulsar_cluster) as source, override_settings(SCALABLE_RETENTION_SECONDS=86_400):
        yield source


@pytest.fixture
def classic(rest: Rest, pulsar_cluster: PulsarCluster, pulsar_namespace: str) -> Iterator[ClassicTopic]:
    from tests.support.in_place_migration import attach_classic_topic

    with attach_classic_topic(rest, pulsar_cluster, pulsar_namespace) as topic:
        yield topic
