"""The autoscaler's decisions, policies and load measurements."""

from typing import Any, NotRequired, TypedDict

from scalable.domain.annotations import Kind as AnnotationKind
from scalable.wire.described import PolicyJson
from scalable.wire.rest.common import Page, Rates


class Decision(TypedDict):
    """A logged autoscale decision. `explanation` has its measurements, its guards and a `summary`."""

    id: int
    atMs: int
    action: str | None
    rule: str
    segmentIds: list[int]
    explanation: dict[str, Any]
    operationId: str | None


class DecisionPage(Page):
    """A page of autoscale decisions, newest first."""

    decisions: list[Decision]


class EffectivePolicy(TypedDict):
    """The effective policy, the source of each field, and any constraints that it violates.

    `ignored` has the fields that the profile or other fields leave without effect, each with the reason.
    """

    policy: PolicyJson
    sources: dict[str, str]
    ignored: NotRequired[dict[str, str]]
    violations: list[str]


class DecisionPreview(TypedDict):
    """The decision that the autoscaler would make now, and the policy that it used."""

    decision: dict[str, Any]
    policy: EffectivePolicy


class TopicDecision(Decision):
    """A logged autoscale decision and its topic."""

    topic: str


class TopicDecisionPage(Page):
    """A page of autoscale decisions across topics, newest first."""

    decisions: list[TopicDecision]


class ScalingWindow(TypedDict):
    """A schedule that raises the minimum segment count. `description` says in words when it opens.

    A recurring window has `cron`. A one-time window has `startsAt`, a local time in `timeZone`, and is
    `ended` once it has closed. `minConsumers` raises the suggested consumers, by subscription.

    `scope` is the namespace or topic that defines it, or null for the server's default. `id` changes with
    every edit. `enabled` is false if that scope has autoscaling off. The openings are those of `cron`, so
    the last one can precede the window's creation. `warnings` say why it does less than it asks for.
    """

    id: str
    scope: str | None
    name: str
    cron: str | None
    startsAt: str | None
    timeZone: str
    durationSeconds: int
    minSegments: int
    minConsumers: NotRequired[dict[str, int]]
    description: str
    enabled: bool
    open: bool
    ended: bool
    lastOpeningMs: int | None
    nextOpeningMs: int | None
    warnings: NotRequired[list[str]]


class ScalingWindowPage(Page):
    """A page of scaling windows: the server's, then those of namespaces, then those of topics."""

    windows: list[ScalingWindow]


class CappedTopic(TypedDict):
    """A topic that an inherited window takes only to `maxSegments`."""

    topic: str
    maxSegments: int


class ScalingWindowPreview(TypedDict):
    """The first 100 of the `total` topics whose own maximum caps a window.

    `warnings` give the other reasons why the window would do less than it asks for.
    """

    cappedTopics: list[CappedTopic]
    total: int
    warnings: NotRequired[list[str]]


class Annotation(TypedDict):
    """A period in a topic's history, or an instant if `toMs` is null. A period in progress ends now.

    Where a time range has too many layout changes to list, one period stands for `count` of the same kind.
    The problem of a subscription names that `subscription`.
    """

    kind: AnnotationKind
    fromMs: int
    toMs: int | None
    text: str
    count: NotRequired[int]
    subscription: NotRequired[str]


class Annotations(TypedDict):
    """Up to 500 annotations, oldest first. If `truncated` is true, some may be missing."""

    annotations: list[Annotation]
    truncated: bool


class PolicyRun(TypedDict):
    """A policy's segment count and busiest segment at each step. Rates are in messages per second.

    `splitThreshold` is the incoming rate at which a segment reaches the first of the policy's split
    thresholds. `overloadedMs` is the time for which a segment was above it.
    """

    segments: list[int]
    busiestMsgRateIn: list[float]
    splitThreshold: float
    meanSegments: float
    overloadedMs: int
    splits: int
    merges: int


class Simulation(TypedDict):
    """Two policies on the recorded load. Each list has the maximum of every `stepMs` since `fromMs`.

    `actual` is what really happened, measured against the current policy's threshold.
    """

    fromMs: int
    stepMs: int
    msgRateIn: list[float]
    actual: PolicyRun
    current: PolicyRun
    proposed: PolicyRun


class Loads(TypedDict):
    """Rates by segment id, as of the pipeline's watermark. `known` is false if the watermark is stale.

    A segment has a `nodeShare`, the fraction of a node that it uses, once the nodes have measured it.
    """

    watermarkMs: int | None
    known: bool
    segments: dict[str, dict[str, float]]


class LoadRollup(Rates):
    """Mean and peak incoming messages per second, for each 1/32 of a segment's hash range.

    The rollup covers `spanMs` from `minuteMs`. The mean is taken over the `observedMs` that have data.
    The four rates are means for the whole segment.
    """

    segmentId: int
    minuteMs: int
    spanMs: int
    observedMs: int
    mean: list[float]
    max: list[float]


class SplitThresholds(Rates):
    """The rates above which a segment split, from `fromMs` until the next entry."""

    fromMs: int


class LoadHistory(TypedDict):
    """Load rollups and the thresholds of their time, oldest first. Earlier thresholds are not known."""

    rollups: list[LoadRollup]
    splitThresholds: NotRequired[list[SplitThresholds]]


class ReporterLease(TypedDict):
    """The active load reporter. `token` increases whenever another one takes over."""

    holder: str
    token: int


class ReportOutcome(TypedDict):
    """The number of entries that were written, were unchanged, or named an unknown segment."""

    written: int
    unchanged: int
    unknown: int
