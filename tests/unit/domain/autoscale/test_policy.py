"""Policy parsing, resolution and validation."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.autoscale.policy import (
    DEFAULTS,
    MAX_PEAK_SECONDS,
    PROFILES,
    AutoScalePolicy,
    PolicySource,
    parse_override,
    resolve,
    validate,
    violations,
)
from scalable.domain.errors import MalformedPolicy, PolicyInvalid, UnknownField
from tests.unit.domain.autoscale.cases import PIP_483

DOCUMENTED_DEFAULTS = {
    "profile": "pip-483",
    "enabled": True,
    "maxSegments": 64,
    "minSegments": 1,
    "maxDagDepth": 10,
    "splitCooldownSeconds": 60,
    "mergeCooldownSeconds": 300,
    "mergeWindowSeconds": 300,
    "splitMsgRateInThreshold": 10_000,
    "splitBytesRateInThreshold": 50_000_000,
    "splitMsgRateOutThreshold": 50_000,
    "splitBytesRateOutThreshold": 250_000_000,
    "mergeMsgRateInThreshold": 1_000,
    "mergeBytesRateInThreshold": 5_000_000,
    "mergeMsgRateOutThreshold": 5_000,
    "mergeBytesRateOutThreshold": 25_000_000,
    "autoScaleIntervalSeconds": 60,
    "loadReportIntervalSeconds": 10,
    "rateWindowSeconds": 60,
    "entryBucketLane": False,
    "rebucketCooldownSeconds": 60,
    "splitVsRebucketMinMsgRateInThreshold": 1_000,
    "maxActionsPerTick": 1,
    "maxSplitChildren": 2,
    "splitTargetShare": 0.5,
    "splitToMinSegments": False,
    "consumerSettleSeconds": 0,
    "shareQuietSegments": False,
    "loadBalancedSplit": False,
    "isolateDominantKey": False,
    "dominantKeyShare": 0.5,
    "lookAheadSeconds": 0,
    "maxMergeSegments": 2,
    "minMergeSegments": 2,
    "mergeTargetShare": 0,
    "mergePeakSeconds": 0,
    "mergeMinAgeSeconds": 0,
    "mergeIdleShare": 0,
    "mergeRepeatSeconds": 0,
    "mergeKeepsConsumers": False,
    "mergeAtMaxSegments": False,
    "mergeWaitsForLag": False,
    "splitNodeShareThreshold": 0,
    "schedules": [],
    "oneTimeSchedules": [],
}
MERGE_THRESHOLDS = [name for name in DOCUMENTED_DEFAULTS if name.startswith("merge") and "Threshold" in name]
SPLIT_THRESHOLDS = [name.replace("merge", "split") for name in MERGE_THRESHOLDS]


def test_pip_483_profile_has_the_specified_defaults() -> None:
    effective = resolve(defaults=PIP_483)
    assert effective.policy == AutoScalePolicy()
    assert effective.policy.to_json() == DOCUMENTED_DEFAULTS
    assert set(effective.sources.values()) == {PolicySource.DEFAULT}
    validate(effective.policy)


def test_most_specific_level_wins() -> None:
    effective = resolve({"maxSegments": 8}, {"maxSegments": 16, "minSegments": 2})
    assert (effective.policy.max_segments, effective.policy.min_segments) == (8, 2)
    assert effective.sources["maxSegments"] is PolicySource.TOPIC
    assert effective.sources["minSegments"] is PolicySource.NAMESPACE
    assert effective.sources["enabled"] is PolicySource.DEFAULT
    assert effective.to_json()["sources"]["maxSegments"] == "topic"
    assert effective.to_json()["violations"] == []


@pytest.mark.parametrize("profile", sorted(PROFILES))
def test_profile_supplies_unset_fields(profile: str) -> None:
    effective = resolve({"profile": profile, "maxSegments": 8}, {"minSegments": 2})
    validate(effective.policy)
    assert effective.sources["maxSegments"] is PolicySource.TOPIC
    assert effective.sources["minSegments"] is PolicySource.NAMESPACE
    for name, value in PROFILES[profile].items():
        assert effective.policy.to_json()[name] == value
        assert effective.sources[name] is PolicySource.PROFILE
    assert parse_override(PROFILES[profile]) == PROFILES[profile]


def test_topic_profile_overrides_namespace_profile() -> None:
    effective = resolve({"profile": "pip-483"}, {"profile": "recommended", "splitCooldownSeconds": 7})
    assert effective.policy == AutoScalePolicy(split_cooldown_seconds=7)
    assert resolve(namespace={"profile": "recommended"}).policy.profile == "recommended"


def test_pulsar_override_is_accepted() -> None:
    upstream = {
        "enabled": True,
        "maxSegments": 64,
        "minSegments": 1,
        "maxDagDepth": 10,
        "splitCooldownSeconds": 60,
        "rebucketCooldownSeconds": 60,
        "mergeCooldownSeconds": 300,
        "mergeWindowSeconds": 300,
        "splitVsRebucketMinMsgRateInThreshold": 1000.0,
        "splitMsgRateInThreshold": 10000.0,
        "splitMsgRateOutThreshold": 50000.0,
        "mergeMsgRateInThreshold": 1000.0,
        "mergeMsgRateOutThreshold": 5000.0,
        "splitBytesRateInThreshold": 50_000_000,
        "splitBytesRateOutThreshold": 250_000_000,
        "mergeBytesRateInThreshold": 5_000_000,
        "mergeBytesRateOutThreshold": None,
    }
    assert resolve(parse_override(upstream), defaults=PIP_483).policy == AutoScalePolicy()


def test_valid_overrides_can_conflict() -> None:
    namespace, topic = (
        {"mergeMsgRateInThreshold": 5_000, "mergeTargetShare": 0},
        {"splitMsgRateInThreshold": 2_000},
    )
    validate(resolve(namespace=namespace).policy)
    validate(resolve(topic).policy)
    with pytest.raises(PolicyInvalid) as caught:
        validate(resolve(topic, namespace).policy)
    assert "splitMsgRateInThreshold (2000)" in caught.value.problem
    assert "mergeMsgRateInThreshold (5000)" in caught.value.problem


@pytest.mark.parametrize(
    "override",
    [
        {"minSegments": 1_000_000},
        {"splitMsgRateInThreshold": 0},
        {"splitCooldownSeconds": -1},
        {"mergeCooldownSeconds": -1},
        {"mergeWindowSeconds": -0.5},
        {"minSegments": 0},
        {"maxSegments": 0},
        {"maxSegments": 65_537},
        {"maxDagDepth": -1},
        {"autoScaleIntervalSeconds": 0},
        {"loadReportIntervalSeconds": 0},
        {"rateWindowSeconds": 9},
        {"rebucketCooldownSeconds": -1},
        {"splitVsRebucketMinMsgRateInThreshold": -1},
        {"maxActionsPerTick": 0},
        {"maxActionsPerTick": 257},
        {"maxSplitChildren": 1},
        {"maxSplitChildren": 257},
        {"maxMergeSegments": 1},
        {"splitTargetShare": 0},
        {"splitTargetShare": 1.5},
        {"dominantKeyShare": 0},
        {"lookAheadSeconds": -1},
        {"mergeTargetShare": 1.1},
        {"mergeIdleShare": 1.1},
        {"mergePeakSeconds": -1},
        {"mergeMinAgeSeconds": -1},
        {"mergeRepeatSeconds": -1},
        *({name: 0} for name in SPLIT_THRESHOLDS),
        *({name: -1} for name in [*SPLIT_THRESHOLDS, *MERGE_THRESHOLDS]),
    ],
    ids=str,
)
@pytest.mark.parametrize("level", ["topic", "namespace"])
def test_invalid_policy_is_rejected_at_each_level(override: dict[str, Any], level: str) -> None:
    policy = resolve(**{level: parse_override(override)}).policy
    with pytest.raises(PolicyInvalid) as caught:
        validate(policy)
    assert next(iter(override)) in caught.value.problem


def test_min_merge_above_max_is_rejected_within_one_override() -> None:
    with pytest.raises(PolicyInvalid, match=r"minMergeSegments \(5\) is above maxMergeSegments \(3\)"):
        parse_override({"minMergeSegments": 5, "maxMergeSegments": 3})
    for minimum, maximum in ((3, 3), (2, 3)):
        assert parse_override({"minMergeSegments": minimum, "maxMergeSegments": maximum})
    for override in ({"profile": "recommended", "maxMergeSegments": 2}, {"minMergeSegments": 5}):
        validate(resolve(parse_override(override)).policy)  # Inherited values are clamped instead.


def test_merge_peak_seconds_is_limited_to_one_hour() -> None:
    assert parse_override({"mergePeakSeconds": MAX_PEAK_SECONDS}) == {"mergePeakSeconds": 3_600}
    for seconds in (3_600.5, 3_601, 315_360_000):
        with pytest.raises(PolicyInvalid, match=rf"mergePeakSeconds \({seconds}\) is above 3600"):
            parse_override({"profile": "recommended", "mergePeakSeconds": seconds})


def test_all_merge_thresholds_may_be_zero() -> None:
    validate(resolve(parse_override(dict.fromkeys(MERGE_THRESHOLDS, 0))).policy)


def test_equal_split_and_merge_thresholds_are_rejected() -> None:
    with pytest.raises(PolicyInvalid):
        validate(resolve({"mergeBytesRateOutThreshold": 250_000_000, "mergeTargetShare": 0}).policy)


def test_conflict_between_levels_reports_both_values() -> None:
    with pytest.raises(PolicyInvalid) as caught:
        validate(resolve({"minSegments": 8}, {"maxSegments": 4}).policy)
    assert caught.value.violations == ["maxSegments (4) is below minSegments (8)"]


def test_own_maximum_caps_only_what_is_inherited() -> None:
    window = {"cron": "0 8 * * *", "durationSeconds": 60, "minSegments": 6}
    larger = {"minSegments": 8, "schedules": [window]}

    for effective in (
        resolve({"maxSegments": 2}, larger),
        resolve({"maxSegments": 2}, defaults=larger),
        resolve(None, {"maxSegments": 2}, defaults=larger),
    ):
        validate(effective.policy)
        assert (effective.policy.min_segments, effective.policy.all_schedules[0].min_segments) == (2, 2)

    with pytest.raises(PolicyInvalid) as caught:
        validate(resolve({"maxSegments": 2, **larger}).policy)
    assert len(caught.value.violations) == 2


def test_all_violations_are_reported() -> None:
    assert (
        len(violations(resolve({"minSegments": 0, "maxDagDepth": -1, "splitCooldownSeconds": -1}).policy))
        == 3
    )


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("enabled", 1),
        ("enabled", "true"),
        ("maxSegments", True),
        ("maxSegments", 8.0),
        ("maxSegments", "8"),
        ("maxSegments", 10**400),
        ("splitCooldownSeconds", "1m"),
        ("splitCooldownSeconds", float("nan")),
        ("splitMsgRateInThreshold", float("nan")),
        ("splitMsgRateInThreshold", float("inf")),
        ("mergeMsgRateInThreshold", -float("inf")),
        ("splitMsgRateInThreshold", True),
        ("splitMsgRateInThreshold", [1]),
        ("profile", "pulsar-6"),
        ("profile", 483),
        ("profile", ["pip-483"]),
    ],
)
def test_malformed_value_error_names_the_field(name: str, value: object) -> None:
    with pytest.raises(MalformedPolicy) as caught:
        parse_override({name: value})
    assert caught.value.field == name


@pytest.mark.parametrize("body", [None, [], "{}", 1, True])
def test_non_object_body_is_rejected(body: object) -> None:
    with pytest.raises(MalformedPolicy):
        parse_override(body)


def test_unknown_field_error_lists_known_fields() -> None:
    with pytest.raises(UnknownField) as caught:
        parse_override({"maxSegment": 3})
    assert caught.value.field == "maxSegment"
    assert set(caught.value.known) == set(DOCUMENTED_DEFAULTS)


def test_null_means_inherit() -> None:
    assert parse_override({"maxSegments": None, "enabled": False}) == {"enabled": False}
    assert resolve(parse_override({"maxSegments": None}), {"maxSegments": 3}).policy.max_segments == 3


@given(st.sets(st.sampled_from(sorted(DEFAULTS))), st.sets(st.sampled_from(sorted(DEFAULTS))))
def test_overriding_with_defaults_changes_only_sources(topic: set[str], namespace: set[str]) -> None:
    topic_override = parse_override({name: DEFAULTS[name] for name in topic})
    namespace_override = parse_override({name: DEFAULTS[name] for name in namespace})
    effective = resolve(topic_override, namespace_override, defaults=PIP_483)
    assert effective.policy == AutoScalePolicy()
    for name, source in effective.sources.items():
        assert (source is PolicySource.TOPIC) == (name in topic)
        assert (source is PolicySource.DEFAULT) == (name not in topic | namespace)


MERGE_THRESHOLDS = {name for name in DEFAULTS if name.startswith("merge") and name.endswith("Threshold")}
EXTENSIONS = {"splitTargetShare", "dominantKeyShare", "minMergeSegments", "mergeIdleShare"}


@pytest.mark.parametrize(
    ("override", "ignored"),
    [
        ({}, {*MERGE_THRESHOLDS, "rebucketCooldownSeconds"}),
        ({"mergeTargetShare": 0, "entryBucketLane": True}, set()),
        ({"profile": "pulsar-5.0"}, EXTENSIONS),
        (
            {"profile": "pip-483"},
            {*EXTENSIONS, "rebucketCooldownSeconds", "splitVsRebucketMinMsgRateInThreshold"},
        ),
    ],
)
def test_fields_without_effect_are_marked(override: dict[str, Any], ignored: set[str]) -> None:
    assert resolve(override).to_json()["ignored"].keys() == ignored
