"""Request and response types for autoscale policies and decisions."""

from typing import Annotated, Any

from msgspec import Meta
from msgspec.structs import fields

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.schemas.common import Identifier, Page, PageQuery, TimeMs
from scalable.api.rest.schemas.discovery import TopicSelectorQuery
from scalable.domain.autoscale.decision import DecisionKind
from scalable.replay.recorded import PolicyRun
from scalable.services.autoscale.simulation import Simulation


class ListDecisionsQuery(PageQuery):
    """`beforeId` excludes that decision and newer ones."""

    before_id: Identifier | None = None


class DecisionBody(Body):
    """A logged autoscale decision. `explanation` has the measurements and guards behind it."""

    id: Identifier
    at_ms: int
    action: str | None
    rule: str
    segment_ids: list[Identifier]
    explanation: dict[str, Any]
    operation_id: str | None


class DecisionPage(Page):
    """A page of autoscale decisions, newest first."""

    decisions: list[DecisionBody]


class EffectivePolicyBody(Body):
    """The effective policy, the source of each field, and any constraints that it violates."""

    policy: dict[str, Any]
    sources: dict[str, str]
    violations: list[str]


class DecisionPreviewBody(Body):
    """The decision that the autoscaler would make now, and the policy that it used."""

    decision: dict[str, Any]
    policy: EffectivePolicyBody


class SearchDecisionsQuery(TopicSelectorQuery):
    """`latest` considers only each topic's latest decision. With `kind=BLOCKED`, it lists blocked topics."""

    kind: DecisionKind | None = None
    latest: bool = False
    from_ms: TimeMs = 0


class TopicDecisionBody(DecisionBody):
    """A logged autoscale decision and its topic."""

    topic: str


class TopicDecisionPage(Page):
    """A page of autoscale decisions across topics, newest first."""

    decisions: list[TopicDecisionBody]


class SimulationQuery(Query):
    """The length of the history to replay, ending now."""

    window_seconds: Annotated[int, Meta(ge=120, le=7 * 86_400)] = 3_600


class PolicyRunBody(Body):
    """A policy's segment count and busiest segment at each step. Rates are in messages per second.

    `splitThreshold` is the incoming rate at which a segment reaches the first of the policy's split
    thresholds. `overloadedMs` is the time for which a segment was above it.
    """

    segments: list[int]
    busiest_msg_rate_in: list[float]
    split_threshold: float
    mean_segments: float
    overloaded_ms: int
    splits: int
    merges: int


class SimulationBody(Body):
    """Two policies on the recorded load. Each list has the maximum of every `stepMs` since `fromMs`."""

    from_ms: int
    step_ms: int
    msg_rate_in: list[float]
    current: PolicyRunBody
    proposed: PolicyRunBody


def serialize_simulation(simulation: Simulation) -> dict[str, Any]:
    return {
        "fromMs": simulation.recording.from_ms,
        "stepMs": simulation.recording.point_ms,
        "msgRateIn": simulation.recording.to_points(simulation.recording.load).round(2).tolist(),
        "current": _serialize_run(simulation.current),
        "proposed": _serialize_run(simulation.proposed),
    }


def _serialize_run(run: PolicyRun) -> dict[str, Any]:
    return {field.encode_name: getattr(run, field.name) for field in fields(PolicyRunBody)}
