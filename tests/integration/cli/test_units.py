"""Sizes and durations mean the same in every command."""

import pytest

from tests.support.cli import Command

NAMESPACE = "public/default"
OPTIONS = {"storageQuota": "--storage", "messageTtl": "--message-ttl"}


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("setting", "text"),
    [("storageQuota", "10GiB"), ("storageQuota", "10GB"), ("messageTtl", "6min"), ("messageTtl", "14 days")],
)
def test_setter_agrees_with_settings_set(command: Command, setting: str, text: str) -> None:
    stable = command("quotas", "set", NAMESPACE, OPTIONS[setting], text, "--preview")

    assert (stable.status, stable.err) == (0, "")
    assert stable.out == command("settings", "set", NAMESPACE, setting, text, "--preview").out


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
def test_ambiguous_unit_is_refused(offline_command: Command, line: str) -> None:
    result = offline_command(*line.split())

    assert (result.status, "'6m'" in result.err) == (2, True)


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("subscriptions pause orders -s billing --for 6m", "write min for minutes"),
        ("messages browse orders --from 6m", "write min for minutes"),
        ("quotas set orders --storage 10G", "such as 500 MB or 10 GiB"),
        ("webhooks mute ops 90", "such as 30 minutes"),
    ],
)
def test_refusal_gives_the_exact_spelling(offline_command: Command, line: str, advice: str) -> None:
    result = offline_command(*line.split())

    assert result.status == 2
    assert advice in result.err
