"""A command or an SDK block that reads before it writes does not undo what happened in between."""

import pytest

from scalable.client import Admin, AsyncAdmin
from scalable.domain.errors import ChangeConflict
from scalable.services.access.authorization import mint_token
from tests.support.cli import Command
from tests.support.processes import LiveNode

TOPIC = "guarded"


def test_confirmed_command_spares_a_recreated_subscription(
    transactional_db: None, command: Command, live_node: LiveNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Admin(live_node.url, live_node.admin_token) as colleague:
        colleague.create_topic(TOPIC)
        colleague.create_subscription(TOPIC, "billing")

        def recreate_and_confirm(*_: object, **__: object) -> None:
            colleague.delete_subscription(TOPIC, "billing")
            colleague.create_subscription(TOPIC, "billing")

        monkeypatch.setattr("scalable.cli.commands.subscriptions._confirm_move", recreate_and_confirm)
        result = command("-o", "json", "subscriptions", "clear-backlog", TOPIC, "-s", "billing")

    assert result.status != 0
    assert "admin has created it again" in result.err


def test_mute_of_no_length_is_refused(offline_command: Command) -> None:
    assert "use unmute" in offline_command("webhooks", "mute", "on-call", "0s").err


@pytest.mark.nightly
async def test_block_depends_on_its_first_read_but_not_on_its_own_changes(
    transactional_db: None, live_node: LiveNode
) -> None:
    address = live_node.url, live_node.admin_token
    async with AsyncAdmin(*address) as admin, AsyncAdmin(*address) as colleague:
        await admin.create_topic(TOPIC)

        with admin.if_unchanged():
            for team in ("sales", "billing"):
                await admin.get_properties(TOPIC)
                await admin.set_properties(TOPIC, {"team": team})

            await admin.get_properties(TOPIC)
            await colleague.set_properties(TOPIC, {"team": "ops"})
            await admin.get_properties(TOPIC)
            with pytest.raises(ChangeConflict):
                await admin.delete_topic(TOPIC)

        await admin.delete_topic(TOPIC)


def test_block_guards_each_change_after_one_read(transactional_db: None, live_node: LiveNode) -> None:
    with (
        Admin(live_node.url, live_node.admin_token) as admin,
        Admin(live_node.url, mint_token(role="admin", token_id="colleague")) as colleague,
    ):
        for name in ("first", "second"):
            admin.create_topic(name)

        with admin.if_unchanged():
            admin.list_topics("public/default")
            colleague.delete_topic("second")
            colleague.create_topic("second")

            admin.set_properties("first", {"state": "retired"})
            admin.delete_topic("first")
            for _ in range(2):
                with pytest.raises(ChangeConflict, match="created it again"):
                    admin.delete_topic("second")

        with admin.if_unchanged():
            admin.get_properties("second")
            colleague.set_properties("second", {"team": "ops"})
            with pytest.raises(ChangeConflict):
                admin.set_properties("second", {"tier": "gold"})

            admin.set_properties("second", {**admin.get_properties("second"), "tier": "gold"})
        assert admin.get_properties("second") == {"team": "ops", "tier": "gold"}
