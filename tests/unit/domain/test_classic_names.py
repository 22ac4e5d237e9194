"""The names and clients of classic topics."""

import pytest

from scalable.domain.attached.classic_names import Library, blocks_migration, is_system_topic, split_partition
from scalable.domain.names import TopicName


@pytest.mark.parametrize(
    ("name", "parts"),
    [
        ("orders-partition-12", ("orders", 12)),
        ("orders-partition-0-etl-DLQ", ("orders-partition-0-etl-DLQ", None)),
        ("orders", ("orders", None)),
    ],
)
def test_partition_belongs_to_its_topic(name: str, parts: tuple[str, int | None]) -> None:
    assert split_partition(name) == parts


@pytest.mark.parametrize(
    ("path", "is_system"),
    [
        ("acme/shop/__change_events", True),
        ("acme/shop/orders-etl__transaction_pending_ack", True),
        ("pulsar/system/resource-usage", True),
        ("acme/shop/_orders", False),
    ],
)
def test_system_topics_are_recognized(path: str, is_system: bool) -> None:
    assert is_system_topic(TopicName.resolve(path)) is is_system


def test_only_clients_without_the_v5_marker_block_a_migration() -> None:
    assert blocks_migration({})
    assert not blocks_migration({"__pulsar.v5.managed": "true"})


@pytest.mark.parametrize(
    ("version", "can_follow"), [("Pulsar-Java-v4.0.1", True), ("Pulsar-CPP-v3.7.0", False), (None, None)]
)
def test_only_java_applications_can_follow_a_migration(version: str | None, can_follow: bool | None) -> None:
    assert Library.from_version(version).has_v5_client is can_follow
