"""Parse, resolve and validate autoscaling policies (see docs/reference/autoscaling-policy.md).

Each field comes from the topic override, the namespace override, the server's settings or the profile, in
that order (PIP-483, Policy resolution). A profile is a named set of differences from the PIP-483 defaults.
Only `oneTimeSchedules` adds up the lists of all levels. A level's `maxSegments` caps the minimum and the
schedules that the level inherits.
JSON field names are the attribute names in camelCase.
"""

import json
import math
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, fields
from enum import StrEnum
from functools import lru_cache
from typing import Any

import msgspec

from scalable.domain.autoscale import cron
from scalable.domain.autoscale.schedules import Schedule, parse_schedules, size_violations
from scalable.domain.errors import MalformedPolicy, PolicyInvalid, UnknownField
from scalable.domain.keyspace import KEYSPACE_SIZE, MAX_PARTS
from scalable.domain.load import DEFAULT_CHANGE_THRESHOLD
from scalable.domain.units import COUNT, DURATION, PERCENT, SIZE

# Policies

PULSAR_5: Mapping[str, Any] = {"entryBucketLane": True}
"""Pulsar 5.0 behaviour: PIP-483, except that extra consumers of a cold topic share entry buckets."""

RECOMMENDED: Mapping[str, Any] = {
    "autoScaleIntervalSeconds": 10,
    "splitMsgRateInThreshold": 11_500,
    "splitNodeShareThreshold": 0.25,
    "splitCooldownSeconds": 120,
    "mergeCooldownSeconds": 120,
    "mergeWindowSeconds": 0,
    "maxDagDepth": 1_000_000,  # No topic retains this many merges. The waits below prevent flapping.
    "maxActionsPerTick": 64,
    "maxSplitChildren": 32,
    "splitTargetShare": 0.75,
    "splitToMinSegments": True,
    "consumerSettleSeconds": 30,
    "shareQuietSegments": True,
    "loadBalancedSplit": True,
    "isolateDominantKey": True,
    "lookAheadSeconds": 10,
    "minMergeSegments": 4,
    "maxMergeSegments": 64,
    "mergeTargetShare": 0.8,
    "mergePeakSeconds": 1_200,
    "mergeIdleShare": 0.02,
    "mergeMinAgeSeconds": 120,
    "mergeRepeatSeconds": 7_200,
    "mergeKeepsConsumers": True,
    "mergeAtMaxSegments": True,
    "mergeWaitsForLag": True,
}
"""Split early and into many children; merge slowly and in large groups."""

PROFILES: Mapping[str, Mapping[str, Any]] = {
    "pip-483": {},
    "pulsar-5.0": PULSAR_5,
    "recommended": RECOMMENDED,
}
DEFAULT_PROFILE = "recommended"


MAX_ACTIONS_PER_TICK = 256
MAX_INTEGER = 2**53
MAX_SECONDS = 315_360_000
"""Ten years: longer than any useful duration, but safe to add to a timestamp."""
MAX_PEAK_SECONDS = 3_600
"""The limit for `mergePeakSeconds`. Per-minute load history is only retained for a short time."""
MAX_SHOWN_CHARACTERS = 100
AXES = {
    "msgRateIn": "msg_rate_in",
    "bytesRateIn": "bytes_rate_in",
    "msgRateOut": "msg_rate_out",
    "bytesRateOut": "bytes_rate_out",
}
POSITIVE_DURATION_FIELDS = ("autoScaleIntervalSeconds", "loadReportIntervalSeconds")
COUNT_LIMITS = {
    "maxActionsPerTick": (1, MAX_ACTIONS_PER_TICK),
    "maxSplitChildren": (2, MAX_PARTS),
    "maxMergeSegments": (2, MAX_PARTS),
    "minMergeSegments": (2, MAX_PARTS),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class AutoScalePolicy:
    """A fully resolved policy. Rates are in messages or bytes per second.

    The defaults are those of PIP-483, with all extensions disabled.
    """

    profile: str = "pip-483"
    enabled: bool = True
    """Whether the autoscaler acts on the topic."""
    max_segments: int = 64
    """The active segment count at which splitting stops."""
    min_segments: int = 1
    """The active segment count at which merging stops. With `splitToMinSegments`, a topic grows to it."""
    max_dag_depth: int = 10
    """The maximum number of merges in a segment's lineage. Ancestors count until
    [retention](docs/reference/rest.md#retention) prunes them, by default after 24 hours. The value of
    `recommended` is so high that history never stops merging."""
    split_cooldown_seconds: float = 60.0
    """The minimum time between splits."""
    merge_cooldown_seconds: float = 300.0
    """The minimum time between merges."""
    merge_window_seconds: float = 300.0
    """How long a segment must stay cold before it merges."""
    split_msg_rate_in_threshold: float = 10_000.0
    """The split threshold for inbound messages per second."""
    split_bytes_rate_in_threshold: float = 50_000_000.0
    """The split threshold for inbound bytes per second."""
    split_msg_rate_out_threshold: float = 50_000.0
    """The split threshold for outbound messages per second."""
    split_bytes_rate_out_threshold: float = 250_000_000.0
    """The split threshold for outbound bytes per second."""
    merge_msg_rate_in_threshold: float = 1_000.0
    """The merge threshold for inbound messages per second."""
    merge_bytes_rate_in_threshold: float = 5_000_000.0
    """The merge threshold for inbound bytes per second."""
    merge_msg_rate_out_threshold: float = 5_000.0
    """The merge threshold for outbound messages per second."""
    merge_bytes_rate_out_threshold: float = 25_000_000.0
    """The merge threshold for outbound bytes per second."""
    auto_scale_interval_seconds: float = 60.0
    """The minimum time between evaluations that load changes trigger."""
    load_report_interval_seconds: float = 10.0
    """How often nodes sample the load."""
    rate_window_seconds: float = 60.0
    """The window over which rates are averaged."""
    entry_bucket_lane: bool = False
    """Add entry buckets for extra consumers that share segments, if the topic is cold or at `maxSegments`."""
    rebucket_cooldown_seconds: float = 60.0
    """The minimum time between rebuckets."""
    split_vs_rebucket_min_msg_rate_in_threshold: float = 1_000.0
    """For `entryBucketLane` and `shareQuietSegments`, a topic is cold if its busiest segment receives fewer
    messages per second."""
    max_actions_per_tick: int = 1
    """The maximum number of operations in one decision."""
    max_split_children: int = 2
    """The maximum number of children per split."""
    split_target_share: float = 0.5
    """The target load of each child, as a fraction of the split threshold."""
    split_to_min_segments: bool = False
    """Split a topic that has fewer than `minSegments`."""
    split_node_share_threshold: float = 0.0
    """If above 0, split a segment that uses more than this fraction of a
    [full node](docs/concepts/autoscaling.md#a-full-node), if that moves load to a node with room. Merges
    stay below 80% of it."""
    consumer_settle_seconds: float = 0.0
    """If above 0, split for consumers only when they have stayed this long, and then evenly to one segment
    each. This wait replaces the split cooldown."""
    share_quiet_segments: bool = False
    """Do not split a cold topic for consumers that can share its segments."""
    load_balanced_split: bool = False
    """Divide the load evenly instead of the hash range."""
    isolate_dominant_key: bool = False
    """Split the other keys away from a dominant key. Do not split a segment whose load is that key's."""
    dominant_key_share: float = 0.5
    """The fraction of a hot segment's or the topic's load that makes a key dominant."""
    look_ahead_seconds: float = 0.0
    """If above 0, use the trend instead of the stored rates. Extrapolate rising load this far ahead, and size
    splits to last for the cooldown."""
    max_merge_segments: int = 2
    """The maximum number of adjacent segments in one merge."""
    min_merge_segments: int = 2
    """The minimum number of adjacent segments in one merge."""
    merge_target_share: float = 0.0
    """If above 0, replaces the merge thresholds: segments merge if their combined load is within this
    fraction of the split thresholds."""
    merge_peak_seconds: float = 0.0
    """Base merges on the peak load in this period."""
    merge_idle_share: float = 0.0
    """Merge sooner after traffic stops. With 0.1, a segment whose inbound message rate is below a tenth of
    its peak uses at most a minute as its `mergePeakSeconds`. With any value above 0, a segment that is below
    all merge thresholds does not wait for `mergeRepeatSeconds`."""
    merge_min_age_seconds: float = 0.0
    """The minimum age of a segment before it merges."""
    merge_repeat_seconds: float = 0.0
    """If a split reverts a merge within this time, wait this long before merging again. Applies to topics
    with at most max(4, `maxSegments` / 4) segments."""
    merge_keeps_consumers: bool = False
    """Keep at least one segment per stream consumer."""
    merge_at_max_segments: bool = False
    """At `maxSegments`, let a hot segment split by merging a pair with at most 75% of its load."""
    merge_waits_for_lag: bool = False
    """Do not merge while a subscription with consumers has a lag of 30 seconds or more."""
    schedules: tuple[Schedule, ...] = ()
    """Up to 20 [windows](docs/reference/autoscaling-policy.md#scaling-windows) with a higher minimum
    segment count."""
    one_time_schedules: tuple[Schedule, ...] = ()
    """Up to 20 [windows on one date](docs/reference/autoscaling-policy.md#one-time-windows). Those of the
    topic and of its namespace all apply."""

    @property
    def all_schedules(self) -> tuple[Schedule, ...]:
        """The schedules of both kinds. `maxSegments` caps the one-time ones, which may be inherited."""
        return (*self.schedules, *_cap_schedules(self.one_time_schedules, self.max_segments))

    @property
    def uses_history(self) -> bool:
        """Whether an enabled option needs trends or load rollups."""
        return bool(
            self.load_balanced_split
            or self.isolate_dominant_key
            or self.look_ahead_seconds
            or self.merge_peak_seconds
            or self.split_node_share_threshold
        )

    @property
    def split_thresholds(self) -> dict[str, float]:
        """The split thresholds by metric name."""
        return {metric: getattr(self, f"split_{name}_threshold") for metric, name in AXES.items()}

    @property
    def merge_thresholds(self) -> dict[str, float]:
        """The merge thresholds by metric name."""
        return {metric: getattr(self, f"merge_{name}_threshold") for metric, name in AXES.items()}

    def to_json(self) -> dict[str, Any]:
        """Return all fields by JSON name, with integral floats as ints."""
        return {name: _plain(getattr(self, attribute)) for name, attribute in ATTRIBUTES.items()}


def _cap_schedules(schedules: tuple[Schedule, ...], max_segments: int) -> tuple[Schedule, ...]:
    return tuple(
        schedule
        if schedule.min_segments <= max_segments
        else msgspec.structs.replace(schedule, min_segments=max_segments)
        for schedule in schedules
    )


def _camel_case(attribute: str) -> str:
    return re.sub(r"_(\w)", lambda match: match[1].upper(), attribute)


def _plain(value: Any) -> Any:
    if isinstance(value, tuple):
        return msgspec.to_builtins(list(value))
    is_integral = isinstance(value, float) and value.is_integer() and abs(value) <= MAX_INTEGER
    return int(value) if is_integral else value


ATTRIBUTES: dict[str, str] = {_camel_case(field.name): field.name for field in fields(AutoScalePolicy)}
DEFAULTS: dict[str, Any] = {_camel_case(field.name): field.default for field in fields(AutoScalePolicy)}
DEFAULTS |= {"schedules": [], "oneTimeSchedules": []}  # The JSON form of the empty tuples.
DURATION_FIELDS = tuple(name for name in DEFAULTS if name.endswith("Seconds"))


class PolicySource(StrEnum):
    """The level that provides a field of the effective policy."""

    TOPIC = "topic"
    NAMESPACE = "namespace"
    PROFILE = "profile"
    DEFAULT = "default"

    def is_inherited_by(self, other: PolicySource) -> bool:
        """Return whether `other` is a topic or namespace that takes this level's fields."""
        levels = list(PolicySource)
        has_override = other in {PolicySource.TOPIC, PolicySource.NAMESPACE}
        return has_override and levels.index(other) < levels.index(self)


@dataclass(frozen=True, slots=True)
class EffectivePolicy:
    """A resolved, possibly invalid policy, with the source of each field by JSON name."""

    policy: AutoScalePolicy
    sources: Mapping[str, PolicySource]

    def to_json(self) -> dict[str, Any]:
        sources = msgspec.to_builtins(dict(self.sources))
        return {**msgspec.json.decode(_describe(self.policy)), "sources": sources}


@lru_cache(maxsize=256)
def _describe(policy: AutoScalePolicy) -> bytes:
    """Most topics share a few policies, and all their stats include one. Encoded, it cannot be modified."""
    return msgspec.json.encode(
        {"policy": policy.to_json(), "ignored": find_ignored(policy), "violations": violations(policy)}
    )


def find_ignored(policy: AutoScalePolicy) -> dict[str, str]:
    """Return the fields that other fields, often those of the profile, leave without effect, and why."""
    ignored = {}
    if policy.merge_target_share:
        reason = "Merges follow mergeTargetShare, unless that is 0."
        if policy.merge_idle_share and policy.merge_repeat_seconds:
            reason += " This threshold only lets an idle segment skip mergeRepeatSeconds."
        ignored = {_camel_case(f"merge_{axis}_threshold"): reason for axis in AXES.values()}

    if not policy.entry_bucket_lane:
        ignored["rebucketCooldownSeconds"] = "It needs entryBucketLane."
        if not policy.share_quiet_segments:
            ignored["splitVsRebucketMinMsgRateInThreshold"] = (
                "It needs entryBucketLane or shareQuietSegments."
            )
    if policy.max_split_children == 2:
        ignored["splitTargetShare"] = "It needs maxSplitChildren above 2."
    if not (policy.isolate_dominant_key or policy.split_node_share_threshold):
        ignored["dominantKeyShare"] = "It needs isolateDominantKey or splitNodeShareThreshold."
    if policy.max_merge_segments == 2:
        ignored["minMergeSegments"] = "It needs maxMergeSegments above 2."
    if not (policy.merge_peak_seconds or policy.merge_repeat_seconds):
        ignored["mergeIdleShare"] = "It needs mergePeakSeconds or mergeRepeatSeconds."
    return ignored


def parse_override(body: object) -> dict[str, Any]:
    """Parse a JSON object of policy fields. A null value means "inherit" and is dropped.

    Raises:
        UnknownField: A key is not a policy field.
        MalformedPolicy: A value has the wrong type, is not finite, or is an invalid profile or schedule.
        PolicyInvalid: `mergePeakSeconds` is too large, or `minMergeSegments` exceeds `maxMergeSegments`.
    """
    if not isinstance(body, Mapping):
        raise MalformedPolicy(field="body", value=_short_repr(body), problem="it must be an object")

    override: dict[str, Any] = {}
    for name, value in body.items():
        if name not in DEFAULTS:
            raise UnknownField(field=str(name)[:MAX_SHOWN_CHARACTERS], known=list(DEFAULTS))
        if value is not None:
            override[name] = _parse_field(name, value)

    problems = list(_override_violations(override))
    if problems:
        raise _invalid(problems)
    return override


def _override_violations(override: Mapping[str, Any]) -> Iterator[str]:
    """Yield the violations within a single override.

    Run lengths are checked here and not after resolution, because the merge rule clamps an inherited
    `minMergeSegments` to `maxMergeSegments`.
    """
    peak_seconds = override.get("mergePeakSeconds", 0)
    if peak_seconds > MAX_PEAK_SECONDS:
        yield f"mergePeakSeconds ({peak_seconds}) is above {MAX_PEAK_SECONDS} (one hour)"

    longest = override.get("maxMergeSegments", MAX_PARTS)
    shortest = override.get("minMergeSegments", longest)
    if shortest > longest:
        yield f"minMergeSegments ({shortest}) is above maxMergeSegments ({longest})"


def _parse_field(name: str, value: object) -> Any:
    expected = type(DEFAULTS[name])
    if expected is list:
        problem = _schedules_problem(value, one_time=name == "oneTimeSchedules")
    else:
        problem = _TYPE_CHECKS[expected](value)

    if problem:
        raise MalformedPolicy(field=name, value=_short_repr(value), problem=problem)
    if name == "schedules":
        return [{**entry, "cron": cron.normalize(entry["cron"])} for entry in _plain(value)]
    return _plain(value)


def _boolean_problem(value: object) -> str | None:
    return None if isinstance(value, bool) else "it must be true or false"


def _integer_problem(value: object) -> str | None:
    if isinstance(value, bool) or not isinstance(value, int):
        return "it must be an integer"
    return None if abs(value) <= MAX_INTEGER else "it is out of range"


def _number_problem(value: object) -> str | None:
    if isinstance(value, bool) or not isinstance(value, int | float):
        return "it must be a number"
    try:
        is_finite = math.isfinite(float(value))
    except OverflowError:  # The integer is too large for a float.
        is_finite = False
    return None if is_finite else "it must be finite"


def _profile_problem(value: object) -> str | None:
    is_known = isinstance(value, str) and value in PROFILES
    return None if is_known else f"known profiles are {', '.join(PROFILES)}"


def _schedules_problem(value: object, *, one_time: bool) -> str | None:
    try:
        parse_schedules(value, one_time=one_time)
    except ValueError as error:
        return str(error)
    return None


_TYPE_CHECKS = {
    bool: _boolean_problem,
    int: _integer_problem,
    float: _number_problem,
    str: _profile_problem,
}


def _short_repr(value: object) -> str:
    return repr(value)[:MAX_SHOWN_CHARACTERS]


def resolve(
    topic: Mapping[str, Any] | None = None,
    namespace: Mapping[str, Any] | None = None,
    *,
    defaults: Mapping[str, Any] | None = None,
) -> EffectivePolicy:
    """Resolve the effective policy from parsed topic and namespace overrides.

    `defaults` are the fields that the server's settings specify. The `profile` field is inherited
    like any other. The result is not validated; use `validate` or `violations` for that.
    """
    topic = topic or {}
    namespace = namespace or {}
    server = {"profile": DEFAULT_PROFILE, **(defaults or {})}
    profile = topic.get("profile", namespace.get("profile", server["profile"]))
    levels: tuple[tuple[PolicySource, Mapping[str, Any]], ...] = (
        (PolicySource.TOPIC, topic),
        (PolicySource.NAMESPACE, namespace),
        (PolicySource.DEFAULT, server),
        (PolicySource.PROFILE, PROFILES.get(profile, {})),
        (PolicySource.DEFAULT, DEFAULTS),
    )

    providers = {name: provider for provider in reversed(levels) for name in provider[1]}

    values: dict[str, Any] = {}
    sources: dict[str, PolicySource] = {}
    for name, default in DEFAULTS.items():
        sources[name], level = providers[name]
        if name == "schedules":
            values[ATTRIBUTES[name]] = parse_schedules(level[name])
        elif name == "oneTimeSchedules":
            # All levels add up. Otherwise, a topic's past window would hide the next one of its namespace.
            values[ATTRIBUTES[name]] = (
                *read_one_time_schedules(topic),
                *read_one_time_schedules(namespace),
                *read_one_time_schedules(server),
            )
        else:
            values[ATTRIBUTES[name]] = type(default)(level[name])

    # A maximum below 1 is a violation of its own, and must not make the inherited fields invalid too.
    max_segments = max(values["max_segments"], 1)
    if sources["minSegments"].is_inherited_by(sources["maxSegments"]):
        values["min_segments"] = min(values["min_segments"], max_segments)
    if sources["schedules"].is_inherited_by(sources["maxSegments"]):
        values["schedules"] = _cap_schedules(values["schedules"], max_segments)

    return EffectivePolicy(AutoScalePolicy(**values), sources)


def read_one_time_schedules(override: Mapping[str, Any]) -> tuple[Schedule, ...]:
    """Return the one-time schedules of one override. Raises ValueError if they are corrupt."""
    return parse_schedules(override.get("oneTimeSchedules", ()), one_time=True)


def validate(policy: AutoScalePolicy) -> None:
    """Raise PolicyInvalid if a resolved policy violates any constraint."""
    problems = violations(policy)
    if problems:
        raise _invalid(problems)


def _invalid(problems: list[str]) -> PolicyInvalid:
    return PolicyInvalid(problem="; ".join(problems), violations=problems)


def violations(policy: AutoScalePolicy) -> list[str]:
    """Return a message for each constraint that the policy violates."""
    return [
        *_count_violations(policy),
        *_time_violations(policy),
        *_threshold_violations(policy),
        *_option_violations(policy),
    ]


def _count_violations(policy: AutoScalePolicy) -> Iterator[str]:
    if policy.min_segments < 1:
        yield f"minSegments ({policy.min_segments}) is below 1"
    if policy.max_segments < policy.min_segments:
        yield f"maxSegments ({policy.max_segments}) is below minSegments ({policy.min_segments})"
    if policy.max_segments > KEYSPACE_SIZE:
        yield f"maxSegments ({policy.max_segments}) is above {KEYSPACE_SIZE}"
    yield from size_violations(policy.schedules, policy.max_segments, field="schedules")
    if policy.max_dag_depth < 0:
        yield f"maxDagDepth ({policy.max_dag_depth}) is negative"


def bounded_seconds(seconds: float) -> float:
    """Clamp a duration from a possibly invalid policy to a range that is safe for time arithmetic."""
    return min(max(seconds, 0.0), MAX_SECONDS)


def _time_violations(policy: AutoScalePolicy) -> Iterator[str]:
    for name in DURATION_FIELDS:
        seconds = getattr(policy, ATTRIBUTES[name])
        if name in POSITIVE_DURATION_FIELDS and seconds <= 0:
            yield f"{name} ({_plain(seconds)}) must be above 0"
        elif seconds < 0:
            yield f"{name} ({_plain(seconds)}) is negative"
        if seconds > MAX_SECONDS:
            yield f"{name} ({_plain(seconds)}) is above {MAX_SECONDS} (ten years)"

    window_seconds = policy.rate_window_seconds
    interval_seconds = policy.load_report_interval_seconds
    if window_seconds < interval_seconds:
        yield (
            f"rateWindowSeconds ({_plain(window_seconds)})"
            f" is below loadReportIntervalSeconds ({_plain(interval_seconds)})"
        )


def _threshold_violations(policy: AutoScalePolicy) -> Iterator[str]:
    merge_thresholds = policy.merge_thresholds
    for metric, split in policy.split_thresholds.items():
        axis = metric[0].upper() + metric[1:]
        merge = merge_thresholds[metric]
        if split <= 0:
            yield f"split{axis}Threshold ({_plain(split)}) must be above 0"
        if merge < 0:
            yield f"merge{axis}Threshold ({_plain(merge)}) is negative"
        if split <= merge and not policy.merge_target_share:  # The share replaces the merge thresholds.
            yield (
                f"split{axis}Threshold ({_plain(split)}) is not above merge{axis}Threshold ({_plain(merge)})"
            )


def _option_violations(policy: AutoScalePolicy) -> Iterator[str]:
    for name, (minimum, maximum) in COUNT_LIMITS.items():
        count = getattr(policy, ATTRIBUTES[name])
        if not minimum <= count <= maximum:
            yield f"{name} ({count}) must be between {minimum} and {maximum}"

    for name in ("splitTargetShare", "dominantKeyShare"):
        share = getattr(policy, ATTRIBUTES[name])
        if not 0 < share <= 1:
            yield f"{name} ({_plain(share)}) must be above 0 and at most 1"
    for name in ("mergeTargetShare", "mergeIdleShare", "splitNodeShareThreshold"):
        share = getattr(policy, ATTRIBUTES[name])
        if not 0 <= share <= 1:
            yield f"{name} ({_plain(share)}) must be between 0 and 1"

    floor = policy.split_vs_rebucket_min_msg_rate_in_threshold
    if floor < 0:
        yield f"splitVsRebucketMinMsgRateInThreshold ({_plain(floor)}) is negative"


# Defaults from broker settings (PIP-483, Configuration)
#
# A value is a plain number or has a unit, as in `60s`, `50MB` or `25%`. Schedules are a JSON list.

SETTING_PREFIX = "scalableTopic"
CHANGE_THRESHOLD_SETTING = f"{SETTING_PREFIX}LoadReportRateChangeThreshold"
_NUMBER = re.compile(r"[+-]?[0-9]+(\.[0-9]+)?")


def setting_name(field: str) -> str:
    """Return the name of the broker setting that provides a policy field's default."""
    if field == "enabled":
        return f"{SETTING_PREFIX}AutoScaleEnabled"
    return SETTING_PREFIX + field[0].upper() + field[1:].removesuffix("Seconds")


SETTINGS: dict[str, str] = {setting_name(field): field for field in ATTRIBUTES}


def policy_defaults(environment: Mapping[str, str]) -> dict[str, Any]:
    """Return the configured policy defaults, or raise MalformedPolicy or PolicyInvalid."""
    configured = {
        field: _parse_value(field, environment[name])
        for name, field in SETTINGS.items()
        if environment.get(name)
    }

    defaults = parse_override({field: _normalize_number(value) for field, value in configured.items()})
    validate(resolve(defaults=defaults).policy)
    return defaults


def change_threshold(environment: Mapping[str, str]) -> float:
    """Return the relative rate change above which a load report is stored, or raise MalformedPolicy."""
    text = environment.get(CHANGE_THRESHOLD_SETTING)
    value = _parse_value(CHANGE_THRESHOLD_SETTING, text) if text else DEFAULT_CHANGE_THRESHOLD
    if isinstance(value, bool) or not isinstance(value, int | float) or value < 0:
        raise MalformedPolicy(
            field=CHANGE_THRESHOLD_SETTING,
            value=str(text),
            problem="it must be a non-negative fraction, such as 25%",
        )
    return float(value)


def _parse_value(field: str, text: str) -> Any:
    """Parse a JSON list, a boolean or a number with an optional unit. Return any other text as it is."""
    if text.startswith("["):
        with suppress(ValueError):
            return json.loads(text)
    if text.lower() in {"true", "false"}:
        return text.lower() == "true"

    if not _NUMBER.match(text.strip()):
        return text

    try:
        return _parse_quantity(field, text.strip().replace("_", ""))
    except ValueError as error:
        raise MalformedPolicy(field=field, value=text, problem=str(error)) from error


def _parse_quantity(field: str, text: str) -> float:
    if _NUMBER.fullmatch(text):
        return float(text)
    if field in DURATION_FIELDS:
        # PIP-483 writes the defaults of these settings with `m` for minutes.
        return DURATION.parse(f"{text}in" if text.lower().endswith("m") else text)
    if "Bytes" in field:
        return SIZE.parse(text)
    if "Share" in field or field == CHANGE_THRESHOLD_SETTING:
        return PERCENT.parse(text) / 100
    return COUNT.parse(text)


def _normalize_number(value: Any) -> Any:
    """Convert a float such as 64.0 to an int, so that integer fields accept it."""
    is_integral = isinstance(value, float) and value.is_integer()
    return int(value) if is_integral else value
