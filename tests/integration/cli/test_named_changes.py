"""A command changes only what it names."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from scalable.client import Admin
from tests.support.cli import Command
from tests.support.waiting import TIMEOUT_SECONDS

TOPIC = "orders"


@pytest.fixture
def admin(command: Command) -> Iterator[Admin]:
    assert command("topics", "create", TOPIC, "-s", "2").status == 0
    with Admin() as client:
        yield client


def list_values(admin: Admin) -> list[str]:
    return sorted(str(message.get("value")) for message in admin.browse_messages(TOPIC)["messages"])


@pytest.mark.nightly
def test_properties_are_merged_unless_replaced(command: Command, admin: Admin) -> None:
    for line, expected in {
        "set orders team=sales": {"team": "sales"},
        "set orders tier=gold zone=eu": {"team": "sales", "tier": "gold", "zone": "eu"},
        "remove orders tier teem": {"team": "sales", "zone": "eu"},
        "set orders tier=1 --replace": {"tier": "1"},
        "remove orders tier": {},
    }.items():
        result = command("-o", "json", "topics", "properties", *line.split())
        assert result.body["properties"] == admin.get_properties(TOPIC) == expected


@pytest.mark.nightly
@pytest.mark.parametrize("target", [TOPIC, "public/default"])
def test_policy_is_merged_unless_replaced(command: Command, admin: Admin, target: str) -> None:
    for line, expected in {
        "maxSegments=8": {"maxSegments": 8},
        "enabled=false": {"maxSegments": 8, "enabled": False},
        "maxSegments=null": {"enabled": False},
        "maxSegments=4 --replace": {"maxSegments": 4},
    }.items():
        assert (
            command("-o", "json", "autoscale", "set-policy", target, *line.split()).body["policy"] == expected
        )
    assert "unknown_field" in command("autoscale", "set-policy", target, "maxSegmnets=null").err

    tried = ("-o", "json", "autoscale", "effective-policy", target, "minSegments=2")
    assert command(*tried).body["policy"]["maxSegments"] == 4
    assert command(*tried, "--replace").body["policy"]["maxSegments"] == 64


@pytest.mark.nightly
def test_preview_and_windows_keep_what_they_do_not_name(command: Command, admin: Admin) -> None:
    window = ("autoscale", "set-schedule", TOPIC, "sale", "--at", "2999-01-01T08:00", "--duration", "1h")
    command(*window, "--min-segments", "2", "--time-zone", "Europe/Berlin")
    command(*window, "--min-segments", "3")
    command("autoscale", "set-policy", TOPIC, "maxSegments=4")

    (stored,) = admin.list_scaling_windows(topic=TOPIC)
    assert (stored["minSegments"], stored["timeZone"]) == (3, "Europe/Berlin")
    preview = command("-o", "json", "autoscale", "preview", TOPIC, "minSegments=2").body
    assert preview["policy"]["policy"]["maxSegments"] == 4


def test_merge_keeps_a_concurrent_change(
    command: Command, admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = Admin.get_properties

    def read_before_colleague(client: Admin, topic: Any) -> Any:
        stored = read(client, topic)
        if not stored:
            admin.set_properties(TOPIC, {"team": "sales"})
        return stored

    monkeypatch.setattr(Admin, "get_properties", read_before_colleague)
    assert command("topics", "properties", "set", TOPIC, "tier=gold").status == 0
    assert read(admin, TOPIC) == {"team": "sales", "tier": "gold"}


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    "options", ["--storage 1B --action drop_oldest", "--backlog 1B --action drop_oldest"]
)
def test_script_must_allow_the_deletion_of_waiting_messages(
    command: Command, admin: Admin, options: str
) -> None:
    admin.create_subscription(TOPIC, "billing")
    for _ in range(3):
        admin.publish_messages(TOPIC, [{"key": "k", "value": "invoice"}])

    change = ("quotas", "set", TOPIC, *options.split())
    assert "change_harmful" in command(*change).err
    assert len(list_values(admin)) == 3
    assert command(*change, "--allow-disruption").status == 0


@pytest.mark.nightly
def test_allowed_disruption_is_still_reported(command: Command, admin: Admin) -> None:
    admin.create_subscription(TOPIC, "billing")
    admin.publish_messages(TOPIC, [{"value": "invoice"}])

    report = command("-o", "json", "settings", "set", TOPIC, "backlogQuota", "1B", "--allow-disruption").body
    (change,) = report["changes"]
    assert (report["harmful"], change["status"]) == (True, "applied")
    assert "rejects_producers" in [effect["kind"] for effect in change["effects"]]


def test_consume_into_a_pipe_needs_a_choice(admin: Admin, tmp_path: Path) -> None:
    admin.publish_messages(TOPIC, [{"value": "invoice"}])
    consume = [sys.executable, "-m", "scalable.cli", "consume", TOPIC, "-s", "billing", "-n", "1"]

    piped = subprocess.run(consume, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
    assert (piped.returncode, piped.stdout, "--no-ack" in piped.stderr) == (2, "", True)

    with (tmp_path / "saved").open("w") as file:
        subprocess.run(consume, stdout=file, timeout=TIMEOUT_SECONDS, check=True)
    assert "invoice" in (tmp_path / "saved").read_text()


def test_resume_refuses_an_input_whose_stored_lines_differ(
    command: Command, admin: Admin, tmp_path: Path
) -> None:
    source = tmp_path / "rows"

    def resume(lines: str, *options: str) -> Any:
        source.write_text("\n".join(lines))
        return command("-o", "json", "produce", TOPIC, "-f", str(source), "--name", "a", "--resume", *options)

    assert resume("abc").status == 0
    for refused in (
        resume("xbcd"),
        resume("bacd"),
        resume("ab"),
        resume("abcd", "-k", "k"),
        resume("ab", "-n", "2"),
    ):
        assert (refused.status, "Nothing was sent" in refused.err) == (2, True)

    report = resume("abcd").body
    assert (report["sent"], report["duplicates"]) == (1, 3)
    assert list_values(admin) == list("abcd")


def test_resume_refuses_a_name_that_has_no_checksum(command: Command, admin: Admin) -> None:
    assert command("produce", TOPIC, "-m", "a", "--name", "a").status == 0
    assert "without --resume" in command("produce", TOPIC, "-m", "b", "--name", "a", "--resume").err
    assert list_values(admin) == ["a"]


@pytest.mark.nightly
def test_field_that_the_profile_ignores_is_marked(command: Command, admin: Admin) -> None:
    ignored = command("autoscale", "set-policy", TOPIC, "mergeMsgRateInThreshold=5")
    assert "mergeMsgRateInThreshold is ignored. Merges follow mergeTargetShare" in ignored.err
    assert "mergeMsgRateInThreshold" in admin.get_effective_policy(TOPIC)["ignored"]
    assert "Merges follow" in command("autoscale", "effective-policy", TOPIC).out

    advised = command("autoscale", "set-policy", TOPIC, "mergeTargetShare=0")
    assert (advised.status, "ignored" in advised.err) == (0, False)
