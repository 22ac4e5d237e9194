"""Sizes and durations mean the same in every command, apart from the deprecated spellings."""

import json

import pytest

from tests.support.cli import Command

NAMESPACE = "public/default"
OPTIONS = {"storageQuota": "--storage", "messageTtl": "--message-ttl"}


@pytest.mark.parametrize(
    ("setting", "text"),
    [("storageQuota", "10GiB"), ("storageQuota", "10 GB"), ("messageTtl", "6min"), ("messageTtl", "14 days")],
)
def test_stable_setter_agrees_with_settings_set(command: Command, setting: str, text: str) -> None:
    stable = command("quotas", "set", NAMESPACE, OPTIONS[setting], text, "--preview")

    assert (stable.status, stable.err) == (0, "")
    assert stable.out == command("settings", "set", NAMESPACE, setting, text, "--preview").out


@pytest.mark.parametrize(
    ("setting", "deprecated", "exact"),
    [
        ("storageQuota", "10GB", "10GiB"),
        ("storageQuota", "1.5m", "1.5MiB"),
        ("storageQuota", "500", "500B"),
        ("messageTtl", "6m", "6min"),
        ("messageTtl", "90", "90s"),
    ],
)
def test_deprecated_spelling_keeps_its_meaning_and_warns(
    command: Command, setting: str, deprecated: str, exact: str
) -> None:
    stable = command("quotas", "set", NAMESPACE, OPTIONS[setting], deprecated, "--preview")

    assert f"Write {exact} " in stable.err
    assert stable.out == command("settings", "set", NAMESPACE, setting, exact, "--preview").out


@pytest.mark.parametrize(
    "line",
    [
        "audit list --from 6m",
        "subscriptions create orders -s billing --from 6m",
        "limits set public storageBytes=6m",
        "replication check-failover --wait 6m",
        "replication enable orders west --backlog-quota 6m",
        "retention set orders --time 6m",
        "subscriptions seek orders -s billing --time 6m",
        "tokens issue worker --ttl 6m",
        "transactions begin --timeout 6m",
    ],
)
def test_warning_is_json_in_json_mode(offline_command: Command, line: str) -> None:
    result = offline_command("--timeout", "0.1s", *line.split(), "-o", "json")

    assert "6m is deprecated" in json.loads(result.err.splitlines()[0])["warning"]


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("subscriptions pause orders -s billing --for 6m", "write min for minutes"),
        ("messages browse orders --from 6m", "write min for minutes"),
        ("webhooks mute ops 90", "such as 30 minutes"),
    ],
)
def test_provisional_command_refuses_ambiguous_spelling(
    offline_command: Command, line: str, advice: str
) -> None:
    result = offline_command(*line.split())

    assert result.status == 2
    assert advice in result.err
