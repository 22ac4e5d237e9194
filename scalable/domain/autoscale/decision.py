"""The autoscaler's output: actions, the rules that triggered them and the guards that blocked others."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from itertools import pairwise
from typing import Any, Literal, Protocol

from scalable.domain.operations import Outcome
from scalable.domain.segments import Segment
from scalable.domain.topics import Layout

# Decisions

DecisionKind = Literal["SPLIT", "MERGE", "REBUCKET", "BLOCKED"]


class GuardCode(StrEnum):
    """The reason why a rule is blocked."""

    POLICY_INVALID = "POLICY_INVALID"
    """The effective policy violates the constraint in `detail`."""
    DISABLED = "DISABLED"
    """`enabled` is false."""
    OPERATION_IN_FLIGHT = "OPERATION_IN_FLIGHT"
    """Another operation is running on the topic."""
    MAX_SEGMENTS = "MAX_SEGMENTS"
    """The topic has reached `maxSegments`."""
    SPLIT_COOLDOWN = "SPLIT_COOLDOWN"
    """The last split was within `splitCooldownSeconds`."""
    SEGMENT_TOO_NARROW = "SEGMENT_TOO_NARROW"
    """The segment covers a single hash."""
    HOT_KEY = "HOT_KEY"
    """One key has nearly all the load of an overloaded segment (`isolateDominantKey`)."""
    SINGLE_NODE = "SINGLE_NODE"
    """A segment uses up its node (`splitNodeShareThreshold`), and there is no other node."""
    NODES_BUSY = "NODES_BUSY"
    """A segment uses up its node, and no other node has room."""
    NODE_BYPASSED = "NODE_BYPASSED"
    """A segment uses up its node, and clients do not use the nodes that their segments are placed on."""
    ALREADY_SPREAD = "ALREADY_SPREAD"
    """A segment's node is full, but no split would spread the topic more evenly over the nodes."""
    KEYS_UNKNOWN = "KEYS_UNKNOWN"
    """A segment uses up its node, but has no rollup yet that shows whether its load is that of one key."""
    CONSUMERS_SETTLING = "CONSUMERS_SETTLING"
    """A consumer joined within `consumerSettleSeconds`."""
    MIN_SEGMENTS = "MIN_SEGMENTS"
    """The topic has no more than `minSegments`."""
    MERGE_COOLDOWN = "MERGE_COOLDOWN"
    """The last merge was within `mergeCooldownSeconds`."""
    MERGE_WINDOW = "MERGE_WINDOW"
    """A segment's load changed within `mergeWindowSeconds`."""
    MAX_DAG_DEPTH = "MAX_DAG_DEPTH"
    """A segment's lineage already has `maxDagDepth` merges."""
    LOAD_UNKNOWN = "LOAD_UNKNOWN"
    """The load pipeline is lagging or has never reported."""
    SEGMENT_LOAD_UNKNOWN = "SEGMENT_LOAD_UNKNOWN"
    """These segments have no load data yet. Other segments are unaffected."""
    REBUCKET_COOLDOWN = "REBUCKET_COOLDOWN"
    """The last rebucket was within `rebucketCooldownSeconds`."""
    CONSUMERS_NEED_BUCKETS = "CONSUMERS_NEED_BUCKETS"
    """The merge would leave a consumer without an entry bucket."""
    CONSUMERS_NEED_SEGMENTS = "CONSUMERS_NEED_SEGMENTS"
    """The merge would leave a consumer without a segment (`mergeKeepsConsumers`)."""
    RECENT_PEAK = "RECENT_PEAK"
    """The peak load within `mergePeakSeconds` is too high for a merge."""
    NODE_SHARE = "NODE_SHARE"
    """The merged segment would use too much of a node (`splitNodeShareThreshold`)."""
    RUN_TOO_SHORT = "RUN_TOO_SHORT"
    """Fewer than `minMergeSegments` adjacent segments can merge."""
    SEGMENT_TOO_YOUNG = "SEGMENT_TOO_YOUNG"
    """A segment is younger than `mergeMinAgeSeconds`."""
    DOMINANT_KEY = "DOMINANT_KEY"
    """The merge would undo the isolation of a dominant key."""
    PEAK_UNKNOWN = "PEAK_UNKNOWN"
    """`mergePeakSeconds` is set, but a segment's recent load history is missing or still catching up."""
    TREND_UNKNOWN = "TREND_UNKNOWN"
    """The load reports of these segments had no trend, so the rules use the stored rates."""
    OPERATION_FAILED = "OPERATION_FAILED"
    """The last attempt failed. The retry delay starts at one minute and doubles up to an hour."""
    OPERATION_ABORTED = "OPERATION_ABORTED"
    """The last attempt was aborted. The retry delay starts at ten minutes and doubles up to an hour."""
    RECENT_MERGE_REVERTED = "RECENT_MERGE_REVERTED"
    """A split recently reverted a merge of this range (`mergeRepeatSeconds`)."""
    SCHEDULED_MINIMUM = "SCHEDULED_MINIMUM"
    """An open scaling window needs the current segments."""
    SUBSCRIPTION_LAGGING = "SUBSCRIPTION_LAGGING"
    """A subscription with consumers is lagging (`mergeWaitsForLag`)."""
    OBSERVE_ONLY = "OBSERVE_ONLY"
    """The [attached topic](docs/how-to/attach-pulsar.md) is in observe mode."""
    CLUSTER_STALE = "CLUSTER_STALE"
    """The last poll of the attached topic failed or is too old."""


BLOCKING_GUARDS = (
    GuardCode.POLICY_INVALID,
    GuardCode.MAX_SEGMENTS,
    GuardCode.SPLIT_COOLDOWN,
    GuardCode.SEGMENT_TOO_NARROW,
    GuardCode.HOT_KEY,
    GuardCode.SINGLE_NODE,
    GuardCode.NODES_BUSY,
    GuardCode.NODE_BYPASSED,
    GuardCode.ALREADY_SPREAD,
    GuardCode.REBUCKET_COOLDOWN,
    GuardCode.MAX_DAG_DEPTH,
    GuardCode.LOAD_UNKNOWN,
    GuardCode.CLUSTER_STALE,
    GuardCode.OPERATION_FAILED,
    GuardCode.OPERATION_ABORTED,
)
"""The guards that keep a topic from growing or need an operator's attention. The others are routine waits."""
BLOCKED_KEY_PATTERN = rf"^(?!{GuardCode.DISABLED})\w+\|\|.*\|({'|'.join(BLOCKING_GUARDS)}):"
"""Matches `Decision.key` if autoscaling is enabled, there is no action, and a blocking guard applies."""
_TOPIC_GUARDS = [guard for guard in (GuardCode.DISABLED, *BLOCKING_GUARDS) if guard != GuardCode.LOAD_UNKNOWN]
OUTAGE_KEY_PATTERN = rf"^(?!.*\|({'|'.join(_TOPIC_GUARDS)}):)\w+\|\|.*\|{GuardCode.LOAD_UNKNOWN}:"
"""Matches `Decision.key` if there is no action, and only an outage of the load pipeline blocks the topic."""

SCHEDULE_RULE = "schedule"
MINIMUM_RULE = "min-segments"
CONSUMER_RULE = "consumer-count"
NODE_RULE = "node-share"
NODE_METRIC = "nodeShare"
COLD_RULE = "cold"
LOAD_RULES = "load"
ALL_RULES = "all"
STEADY = "steady"


@dataclass(frozen=True, slots=True)
class Split:
    """Split a segment.

    `cuts` are the ascending start hashes of all children except the first. No cuts means a midpoint split.
    """

    segment_id: int
    cuts: tuple[int, ...] = ()

    @property
    def segment_ids(self) -> tuple[int, ...]:
        """The segments that this action seals."""
        return (self.segment_id,)


@dataclass(frozen=True, slots=True)
class Merge:
    """Merge two or more adjacent segments, listed in range order."""

    segment_ids: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Rebucket:
    """Replace each segment with one that has the same range and `bucket_count` entry buckets (PIP-486)."""

    segment_ids: tuple[int, ...]
    bucket_count: int


Action = Split | Merge | Rebucket
KINDS: dict[type[Action], str] = {Split: "SPLIT", Merge: "MERGE", Rebucket: "REBUCKET"}


@dataclass(frozen=True, slots=True)
class Guard:
    """A condition that blocks a rule. `next_eligible_at_ms` is set if it expires on its own."""

    code: GuardCode
    rule: str
    segment_ids: tuple[int, ...] = ()
    current: float | None = None
    threshold: float | None = None
    next_eligible_at_ms: int | None = None
    detail: str = ""

    def to_json(self) -> dict[str, Any]:
        return {
            "guard": self.code.value,
            "rule": self.rule,
            "segmentIds": list(self.segment_ids),
            "current": self.current,
            "threshold": self.threshold,
            "nextEligibleAtMs": self.next_eligible_at_ms,
            "detail": self.detail,
        }


@dataclass(frozen=True, slots=True)
class Margin:
    """A measured value and its threshold, which show how close a rule is to firing."""

    rule: str
    metric: str
    segment_ids: tuple[int, ...]
    current: float
    threshold: float
    detail: str = ""

    def to_json(self) -> dict[str, Any]:
        return {
            "rule": self.rule,
            "metric": self.metric,
            "segmentIds": list(self.segment_ids),
            "current": self.current,
            "threshold": self.threshold,
            "detail": self.detail,
        }


@dataclass(frozen=True, slots=True)
class Proposal:
    """An action that a rule proposes, with the measurement behind it and any guards that block it."""

    rule: str
    action: Action | None
    margin: Margin
    guards: tuple[Guard, ...] = ()

    @property
    def next_eligible_at_ms(self) -> int | None:
        """The time when the last guard expires, or None if some guard has no expiry."""
        expiries = [guard.next_eligible_at_ms for guard in self.guards]
        known_expiries = [expiry for expiry in expiries if expiry is not None]
        if len(known_expiries) < len(expiries):
            return None
        return max(known_expiries, default=None)


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """The result of evaluating a topic.

    Attributes:
        rule: The rule that proposed the first action. If there are no actions, this is the first guard's
            code, or `steady` if there is no guard either.
        actions: The actions to execute. No two of them affect the same segment.
        fired_by: For each action, the measured value and the threshold that triggered it.
        held_by: The guards that blocked rules. If a rule fired, only rules of higher priority are
            included.
    """

    rule: str
    at_ms: int
    epoch: int
    actions: tuple[Action, ...] = ()
    fired_by: tuple[Margin, ...] = ()
    held_by: tuple[Guard, ...] = ()
    margins: tuple[Margin, ...] = ()
    next_eligible_at_ms: int | None = None

    @property
    def action(self) -> Action | None:
        """The first action, if any."""
        return self.actions[0] if self.actions else None

    @property
    def fired(self) -> Margin | None:
        """The margin that triggered the first action, if any."""
        return self.fired_by[0] if self.fired_by else None

    @property
    def kind(self) -> str | None:
        """The kind of the first action (SPLIT, MERGE or REBUCKET), if any."""
        return KINDS[type(self.action)] if self.action else None

    @property
    def segment_ids(self) -> tuple[int, ...]:
        """The segments that the actions seal."""
        return tuple(segment_id for action in self.actions for segment_id in action.segment_ids)

    @property
    def next_expiry_ms(self) -> int | None:
        """The time at which the next guard expires, and the topic must be evaluated again."""
        expiries = (guard.next_eligible_at_ms or 0 for guard in self.held_by)
        return min((at_ms for at_ms in expiries if at_ms > self.at_ms), default=None)

    @property
    def key(self) -> str:
        """A fingerprint that ignores times and measurements, used to detect repeated decisions."""
        guards = (f"{guard.code}:{guard.rule}:{_format_ids(guard.segment_ids)}" for guard in self.held_by)
        return "|".join([self.rule, self.kind or "", _format_ids(self.segment_ids), *guards])

    @property
    def explanation(self) -> dict[str, Any]:
        """The JSON form of the decision, as stored in the journal and returned by the API."""
        return {
            "key": self.key,
            "rule": self.rule,
            "action": self.kind,
            "segmentIds": list(self.segment_ids),
            "atMs": self.at_ms,
            "epoch": self.epoch,
            "actions": [
                action_json(action, margin)
                for action, margin in zip(self.actions, self.fired_by, strict=True)
            ],
            "fired": self.fired.to_json() if self.fired else None,
            "heldBy": [guard.to_json() for guard in self.held_by],
            "margins": [margin.to_json() for margin in self.margins],
            "nextEligibleAtMs": self.next_eligible_at_ms,
        }


def action_json(action: Action, fired: Margin) -> dict[str, Any]:
    """Serialize an action together with the margin that triggered it."""
    body: dict[str, Any] = {"action": KINDS[type(action)], "segmentIds": list(action.segment_ids)}
    if isinstance(action, Split):
        body["cuts"] = list(action.cuts)
    elif isinstance(action, Rebucket):
        body["bucketCount"] = action.bucket_count
    return {**body, "rule": fired.rule, "fired": fired.to_json()}


def _format_ids(segment_ids: Iterable[int]) -> str:
    return ",".join(str(segment_id) for segment_id in segment_ids)


# Backoff after failed or aborted operations
#
# An abort is an operator's decision, so it backs off for longer than a failure, which may be transient.

INITIAL_BACKOFF_SECONDS: Mapping[Outcome, float] = {Outcome.FAILED: 60.0, Outcome.ABORTED: 600.0}
MAX_BACKOFF_SECONDS = 3_600.0
FAILURE_WINDOW_SECONDS = 86_400
"""How long an unsuccessful operation counts towards the backoff. Much longer than the maximum wait."""

_BACKOFF_CODES: Mapping[Outcome, GuardCode] = {
    Outcome.FAILED: GuardCode.OPERATION_FAILED,
    Outcome.ABORTED: GuardCode.OPERATION_ABORTED,
}


@dataclass(frozen=True, slots=True)
class FailureBackoff:
    """The number of unsuccessful operations of one kind on a segment, and the latest outcome and time."""

    outcome: Outcome
    count: int
    at_ms: int

    @property
    def wait_seconds(self) -> float:
        """The delay before the next attempt. It doubles with each failure, up to one hour."""
        doublings = min(self.count - 1, 10)
        return min(INITIAL_BACKOFF_SECONDS[self.outcome] * (1 << doublings), MAX_BACKOFF_SECONDS)

    def guard(self, rule: str, segment_id: int, now_ms: int) -> Guard | None:
        """Return the guard that blocks another attempt, or None if the backoff has expired."""
        until_ms = self.at_ms + round(self.wait_seconds * 1000)
        if now_ms >= until_ms:
            return None

        waited_seconds = (now_ms - self.at_ms) / 1000
        detail = f"{self.count} failed or aborted in the last 24 hours"
        code = _BACKOFF_CODES[self.outcome]
        return Guard(code, rule, (segment_id,), waited_seconds, self.wait_seconds, until_ms, detail)


FailureBackoffs = Mapping[tuple[str, int], FailureBackoff]
"""Keyed by (operation kind, segment ID)."""


# Flapping
#
# A flap is a merge that reverts a recent split, or a split that reverts a recent merge.

Parents = Mapping[int, Collection[int]]


class SealedSegment(Protocol):
    """A sealed segment, possibly pruned. Children no longer list a pruned segment as their parent."""

    @property
    def segment_id(self) -> int:
        """The segment's ID."""

    @property
    def child_ids(self) -> Collection[int]:
        """The IDs of all of its children."""

    @property
    def created_at_ms(self) -> int:
        """The creation time in Unix milliseconds."""

    @property
    def sealed_at_ms(self) -> int:
        """The seal time in Unix milliseconds."""


def merged_for_ms(segments: Iterable[Segment], past: Iterable[SealedSegment]) -> dict[int, int]:
    """Return how long each merge lasted before a split reverted it, keyed by the IDs of the split's children.

    For example, segments 1 and 2 merge into 3, which splits into 4 and 5 a minute later. The result is then
    `{4: 60_000, 5: 60_000}`. `past` contains the known parents and grandparents of `segments`.
    """
    sealed = {ancestor.segment_id: ancestor for ancestor in past}
    parents: dict[int, set[int]] = defaultdict(set)
    for ancestor in sealed.values():
        for child_id in ancestor.child_ids:
            parents[child_id].add(ancestor.segment_id)

    lifetimes_ms: dict[int, int] = {}
    for segment in segments:
        for parent_id in parents[segment.segment_id]:
            parent = sealed[parent_id]
            was_split = len(parent.child_ids) > 1
            came_from_merge = len(parents[parent_id]) > 1
            if was_split and came_from_merge:
                lifetimes_ms[segment.segment_id] = parent.sealed_at_ms - parent.created_at_ms
    return lifetimes_ms


def undoes(layout: Layout, action: Action, parents: Parents, *, now_ms: int, window_ms: int) -> bool:
    """Return whether an action reverts a split or merge from the last `window_ms`.

    A merge reverts a split if it joins two of its children. A split reverts a merge if it divides the
    merged segment. Rebuckets never count. `parents` must include pruned parents, because a drained parent
    can be pruned within seconds.
    """
    young_segments = recent_flaps(layout, action, now_ms=now_ms, window_ms=window_ms)
    young_ids = {segment.segment_id for segment in young_segments}

    match action:
        case Merge(segment_ids):
            return any(
                left in young_ids and right in young_ids and _are_siblings(left, right, parents)
                for left, right in pairwise(segment_ids)
            )
        case Split(segment_id):
            return segment_id in young_ids and len(parents[segment_id]) > 1
        case _:
            return False


def recent_flaps(layout: Layout, action: Action, *, now_ms: int, window_ms: int) -> list[Segment]:
    """Return the segments of a split or merge that were created in the last `window_ms`."""
    if isinstance(action, Rebucket):
        return []
    segments = (layout.segments[segment_id] for segment_id in action.segment_ids)
    return [segment for segment in segments if now_ms - segment.created_at_ms < window_ms]


def _are_siblings(left: int, right: int, parents: Parents) -> bool:
    left_parents = set(parents[left])
    right_parents = set(parents[right])
    return len(left_parents) == 1 and left_parents == right_parents
