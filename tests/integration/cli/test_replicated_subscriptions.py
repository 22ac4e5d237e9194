"""Replicated subscriptions on a live node. The test plays the peer."""

from pathlib import Path
from typing import Any

import pytest
from django.db import transaction

from scalable.client import Admin, Checkpoint, Producer, QueueConsumer, StreamConsumer
from scalable.domain.keyspace import key_hash, segment_hash
from scalable.domain.names import TopicName
from scalable.domain.replication import Coverage
from scalable.metadata.replication import progress
from scalable.metadata.subscriptions import get_incarnation, list_for_topic, lock
from scalable.services.replication.progress import TopicStreams
from tests.support.cli import Command
from tests.support.processes import LiveNode

TOPIC = "public/default/moving"
CONSUMERS: dict[str, Any] = {
    "stream": StreamConsumer,
    "queue": QueueConsumer,
}


@pytest.mark.nightly
@pytest.mark.slow
def test_consumers_receive_only_what_the_peer_has_not_acknowledged(live_node: LiveNode) -> None:
    url, token, keys = live_node.url, live_node.admin_token, [str(number) for number in range(300)]
    with Admin(url, token) as admin:
        admin.create_topic(TOPIC)
        for name, consumer_class in CONSUMERS.items():
            with consumer_class(url, TOPIC, name, token, replicated=True):
                pass
        with Producer(url, TOPIC, token) as producer:
            producer.send_batch([(key, b"") for key in keys])
        topic = TopicStreams(get_incarnation(TopicName.resolve(TOPIC)))
        acknowledged = {topic.local_stream(0): Coverage.from_rows([(0, 20), (0x8000, 299)])}
        for each in list_for_topic(topic.incarnation):
            with transaction.atomic():
                progress.merge(lock(each.subscription_id).subscription_id, acknowledged)
        expected = [key for key in keys if int(key) >= (20 if segment_hash(key_hash(key)) < 0x8000 else 299)]
        for name, consumer_class in CONSUMERS.items():
            received = []
            with consumer_class(url, TOPIC, name, token, prefetch_messages=40) as consumer:
                for _ in expected:
                    message = consumer.receive(60)
                    received.append((message.message_id.offset, message.key))
                    consumer.acknowledge(message)
            assert sorted(received) == [(int(key), key) for key in expected], name
        assert [admin.get_subscription(TOPIC, name)["msgBacklog"] for name in ("stream", "queue")] == [0, 0]


@pytest.mark.nightly
def test_commands(command: Command, tmp_path: Path) -> None:
    def is_replicated() -> bool:
        return bool(
            command("-ojson", "subscriptions", "replication", "get", TOPIC, "-s", "s").body["replicated"]
        )

    assert command("topics", "create", TOPIC).status == 0
    for arguments, expected in [
        (("subscriptions", "create", "--replicated"), True),
        (("subscriptions", "create"), True),
        (("subscriptions", "replication", "disable"), False),
        (("subscriptions", "replication", "enable"), True),
        (("subscriptions", "replication", "disable"), False),
        (("consume", "--replicated", "--idle", "0.1s"), True),
    ]:
        assert command(*arguments, TOPIC, "-s", "s").status == 0
        assert is_replicated() is expected
    group = command(
        "-ojson", "subscriptions", "create", TOPIC, "-s", "g", "--type", "checkpoint", "--replicated"
    )
    assert group.error["code"] == "subscription_type_mismatch"
    assert command("subscriptions", "get", TOPIC, "-s", "g").status != 0

    file = tmp_path / "checkpoint"
    file.write_text(Checkpoint.earliest(get_incarnation(TopicName.resolve(TOPIC))).to_text())
    assert command("subscriptions", "import-checkpoint", TOPIC, str(file)).status != 0
    file.write_text(command("subscriptions", "export-checkpoint", TOPIC, str(file)).out)
    assert command("subscriptions", "import-checkpoint", TOPIC, str(file)).body["positions"] == {"0": 0}
