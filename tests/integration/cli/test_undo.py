"""Undo a cleared backlog with the command line."""

import io

import pytest

from scalable.client import Admin
from tests.support.cli import Command
from tests.support.processes import LiveNode

TOPIC = "public/default/cleared"
TARGET = (TOPIC, "-s", "billing")


def test_undo_asks_before_it_repeats_messages(
    transactional_db: None, command: Command, live_node: LiveNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_topic(TOPIC)
        admin.set_retention(TOPIC, 0)
        admin.create_subscription(TOPIC, "billing")
        admin.publish_messages(TOPIC, [{"value": "invoice"}] * 3)
        assert command("subscriptions", "skip", *TARGET, "--message", "0:1").status == 0

        cleared = command("subscriptions", "clear-backlog", *TARGET)
        assert "Retention will delete 2 of the skipped messages" in cleared.err

        monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
        assert "This repeats 1 of the messages" in command("subscriptions", "undo", *TARGET).err
        assert admin.get_subscription(TOPIC, "billing")["msgBacklog"] == 0
        assert command("subscriptions", "undo", *TARGET, "--allow-disruption").status == 0
        assert admin.get_subscription(TOPIC, "billing")["msgBacklog"] == 3
