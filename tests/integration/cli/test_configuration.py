"""The `settings` commands, and the previews and questions of the other setters."""

import io

import pytest

from scalable.cli import changes
from scalable.client import Admin
from tests.support.cli import Command

PREVIEWS = {
    "retention set orders --time 6min": "Retention: 0 seconds (default) -> 6 minutes",
    "quotas set public/default --total-storage 1GiB": "Namespace storage: no limit (default) -> 1 GiB",
    "quotas remove orders --only backlogBytes": "Backlog: 5 MB -> no limit (default)",
    "session-grace set orders --time 1.5s": "-> 1.5 seconds",
    "schemas strategy orders --set forward": "-> Forward",
    "namespaces deduplication public/default on": "off (default) -> on",
    "autoscale set-policy orders maxSegments=8": "none -> maxSegments: 8",
    "topics properties set orders team=a": "none -> team: a",
    "settings set public/default autoCreateTopics on": "-> on",
    "settings remove orders backlogQuota": "5 MB -> no limit",
}


@pytest.mark.nightly
def test_setters_preview_and_a_change_can_be_restored(command: Command) -> None:
    command("topics", "create", "orders")
    assert "[applied]" in command("settings", "set", "orders", "backlogQuota", "5MB").out
    assert "backlogQuota 5 MB topic" in command("settings", "get", "orders").text
    events = command("-o", "json", "audit", "list").body

    for line, expected in PREVIEWS.items():
        result = command(*line.split(), "--preview")
        assert result.status == 0, result.err
        assert expected in result.out, line
    assert command("-o", "json", "audit", "list").body == events

    latest, creation = (
        str(entry["eventId"]) for entry in command("-o", "json", "settings", "history", "orders").body
    )
    assert command("settings", "restore", "orders", creation).status == 2
    assert "5 MB -> no limit (default) [applied]" in command("settings", "restore", "orders", latest).out


@pytest.mark.nightly
def test_only_a_terminal_is_asked_before_harm(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    command("topics", "create", "orders")
    monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
    with Admin() as admin:
        admin.create_subscription("orders", "billing")
        admin.publish_messages("orders", [{"value": "invoice"}])
    harmful = ("quotas", "set", "orders", "--backlog", "1B")

    with monkeypatch.context() as terminal:
        terminal.setattr(changes, "is_interactive", lambda: True)
        assert command("quotas", "set", "orders", "--backlog", "1GiB").status == 0
        declined = command(*harmful)
    assert declined.status == 130
    assert "! rejects producers" in declined.err

    assert "change_harmful" in command("settings", "set", "orders", "backlogQuota", "1B").err
    assert "backlogQuota 1 GiB" in command("settings", "get", "orders").text
    scripted = command(*harmful)
    assert scripted.status == 0
    assert "warning: public/default/orders: This change rejects producers" in scripted.err
    assert "backlogQuota 1 B" in command("settings", "get", "orders").text


def test_script_is_warned_by_stable_commands_and_stopped_by_others(command: Command) -> None:
    command("topics", "create", "orders")
    with Admin() as admin:
        admin.publish_messages("orders", [{"value": "invoice"}])
        admin.set_quota("orders", backlog_bytes=1)
        admin.set_deduplication("public/default", enabled=True)
        admin.grant_on_namespace("public/default", "shop", ["consume"])

    for line, warning in {
        "subscriptions create orders -s billing --role shop": "rejects producers",
        "namespaces deduplication public/default off": "store a message twice",
        "limits set public storageBytes=1": "deletes acknowledged messages",
        "permissions revoke public/default shop": "stops shop from consuming billing",
    }.items():
        result = command(*line.split())
        assert (result.status, warning in result.err) == (0, True), result.err

    strategy = ("schemas", "strategy", "orders", "--set")
    assert command(*strategy, "full_transitive").status == 0
    assert "change_harmful" in command(*strategy, "full").err
    assert command(*strategy, "full", "--allow-disruption").status == 0
