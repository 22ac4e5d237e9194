"""Parsing of PIP-483 broker settings."""

from typing import Any

import pytest

from scalable.domain.autoscale.policy import (
    RECOMMENDED,
    SETTINGS,
    PolicySource,
    change_threshold,
    policy_defaults,
    resolve,
)
from scalable.domain.errors import MalformedPolicy, PolicyInvalid

PIP_483 = {
    "scalableTopicAutoScaleEnabled": ("true", "enabled", True),
    "scalableTopicAutoScaleInterval": ("60s", "autoScaleIntervalSeconds", 60),
    "scalableTopicMaxSegments": ("64", "maxSegments", 64),
    "scalableTopicMinSegments": ("1", "minSegments", 1),
    "scalableTopicMaxDagDepth": ("10", "maxDagDepth", 10),
    "scalableTopicSplitCooldown": ("1m", "splitCooldownSeconds", 60),
    "scalableTopicMergeCooldown": ("5m", "mergeCooldownSeconds", 300),
    "scalableTopicMergeWindow": ("5m", "mergeWindowSeconds", 300),
    "scalableTopicSplitMsgRateInThreshold": ("10000", "splitMsgRateInThreshold", 10_000),
    "scalableTopicSplitBytesRateInThreshold": ("50MB", "splitBytesRateInThreshold", 50_000_000),
    "scalableTopicSplitMsgRateOutThreshold": ("50000", "splitMsgRateOutThreshold", 50_000),
    "scalableTopicSplitBytesRateOutThreshold": ("250MB", "splitBytesRateOutThreshold", 250_000_000),
    "scalableTopicMergeMsgRateInThreshold": ("1000", "mergeMsgRateInThreshold", 1_000),
    "scalableTopicMergeBytesRateInThreshold": ("5MB", "mergeBytesRateInThreshold", 5_000_000),
    "scalableTopicMergeMsgRateOutThreshold": ("5000", "mergeMsgRateOutThreshold", 5_000),
    "scalableTopicMergeBytesRateOutThreshold": ("25MB", "mergeBytesRateOutThreshold", 25_000_000),
    "scalableTopicLoadReportInterval": ("10s", "loadReportIntervalSeconds", 10),
}


@pytest.mark.parametrize(("name", "written"), PIP_483.items())
def test_each_pip_483_setting_is_parsed(name: str, written: tuple[str, str, Any]) -> None:
    text, field, value = written
    assert SETTINGS[name] == field
    assert policy_defaults({name: text}) == {field: value}


def test_built_in_defaults_match_pip_483() -> None:
    written = {name: text for name, (text, _, _) in PIP_483.items()}
    assert (
        resolve(defaults=policy_defaults(written | {"scalableTopicProfile": "pip-483"})).policy
        == resolve({"profile": "pip-483"}).policy
    )


def test_settings_rank_between_overrides_and_the_profile() -> None:
    defaults = policy_defaults({"scalableTopicMaxSegments": "128", "scalableTopicSplitCooldown": "3m"})
    effective = resolve(namespace={"maxSegments": 9}, defaults=defaults)
    assert (effective.policy.max_segments, effective.policy.split_cooldown_seconds) == (9, 180)
    assert effective.sources["splitCooldownSeconds"] is PolicySource.DEFAULT
    assert effective.policy.merge_cooldown_seconds == RECOMMENDED["mergeCooldownSeconds"]


@pytest.mark.parametrize("text", ["many", "1.5", "10 parsecs", "2m", "5MB", "3200%", "nan", "true"])
def test_malformed_setting_is_rejected(text: str) -> None:
    with pytest.raises(MalformedPolicy, match="maxSegments"):
        policy_defaults({"scalableTopicMaxSegments": text})


def test_unknown_unit_gets_an_example() -> None:
    with pytest.raises(MalformedPolicy, match="such as 30 minutes"):
        policy_defaults({"scalableTopicSplitCooldown": "60000ms"})


def test_contradictory_settings_are_rejected() -> None:
    with pytest.raises(PolicyInvalid, match="minSegments"):
        policy_defaults({"scalableTopicMaxSegments": "2", "scalableTopicMinSegments": "4"})


def test_change_threshold_accepts_percentage_or_fraction() -> None:
    assert change_threshold({}) == 0.25
    assert change_threshold({"scalableTopicLoadReportRateChangeThreshold": "10%"}) == 0.1
    assert change_threshold({"scalableTopicLoadReportRateChangeThreshold": "0.5"}) == 0.5


@pytest.mark.parametrize("text", ["a lot", "-5%", "true", "25 percent"])
def test_malformed_change_threshold_is_rejected(text: str) -> None:
    with pytest.raises(MalformedPolicy, match="scalableTopicLoadReportRateChangeThreshold"):
        change_threshold({"scalableTopicLoadReportRateChangeThreshold": text})
