"""Undo a cleared backlog with the command line."""

import io
from datetime import UTC, datetime

import pytest

from scalable.cli import changes
from scalable.client import Admin
from tests.support.cli import Command
from tests.support.processes import LiveNode

TOPIC = "public/default/cleared"
TARGET = (TOPIC, "-s", "billing")


@pytest.mark.nightly
def test_undo_asks_before_it_repeats_messages(
    transactional_db: None, command: Command, live_node: LiveNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_topic(TOPIC)
        admin.set_retention(TOPIC, 0)
        admin.create_subscription(TOPIC, "billing")
        admin.publish_messages(TOPIC, [{"value": "invoice"}] * 3)
        assert command("subscriptions", "skip", *TARGET, "--message", "0:1", "--yes").status == 0

        with monkeypatch.context() as terminal:
            terminal.setattr(changes, "is_interactive", lambda: True)
            for move in (
                ("clear-backlog",),
                ("skip", "--count", "2"),
                ("seek", "--time", datetime.now(UTC).isoformat()),
            ):
                terminal.setattr("sys.stdin", io.StringIO("n\n"))
                assert command("subscriptions", *move, *TARGET).status == 130
        future = command("subscriptions", "seek", *TARGET, "--time", "2100-01-01T00:00Z", "--yes")
        assert "in the future" in future.err
        assert admin.get_subscription(TOPIC, "billing")["msgBacklog"] == 2

        assert "change_harmful" in command("subscriptions", "clear-backlog", *TARGET).err
        cleared = command("subscriptions", "clear-backlog", *TARGET, "--allow-disruption")
        assert "will delete 2 of the skipped messages" in cleared.err

        monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
        assert "This repeats 1 of the messages" in command("subscriptions", "undo", *TARGET).err
        assert admin.get_subscription(TOPIC, "billing")["msgBacklog"] == 0
        assert command("subscriptions", "undo", *TARGET, "--allow-disruption").status == 0
        assert admin.get_subscription(TOPIC, "billing")["msgBacklog"] == 3


@pytest.mark.nightly
def test_undo_asks_before_it_skips_a_replay(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO())
    with Admin() as admin:
        admin.create_topic(TOPIC)
        admin.set_retention(TOPIC, 3_600)
        admin.publish_messages(TOPIC, [{"value": "invoice"}] * 3)
        admin.create_subscription(TOPIC, "billing", initial_position="latest")
        admin.seek(TOPIC, "billing", 1)

        refused = command("subscriptions", "undo", *TARGET)
        assert refused.status != 0
        assert "Undoing the reset of" in refused.err
        assert "takes the backlog from 3 to 0 messages" in refused.err
        assert admin.get_subscription(TOPIC, "billing")["msgBacklog"] == 3
