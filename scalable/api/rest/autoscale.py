"""Autoscale policies of topics and namespaces, and the autoscaler's decisions (PIP-483)."""

from typing import Annotated, cast

from msgspec import Meta

from scalable.api.rest.common import (
    NAMESPACE,
    TOPIC,
    EpochQuery,
    Identifier,
    PageQuery,
    TimeMs,
    TimeRangeQuery,
    TopicSelectorQuery,
)
from scalable.api.rest.router import Router
from scalable.domain.access import Permission, Subject
from scalable.domain.autoscale.decision import DecisionKind
from scalable.domain.autoscale.policy import EffectivePolicy
from scalable.domain.autoscale.sentences import add_summary
from scalable.domain.errors import (
    EpochMismatch,
    LimitExceeded,
    MalformedPolicy,
    NamespaceNotFound,
    PolicyInvalid,
    ScalingWindowEnded,
    SegmentsProtected,
    TopicNotFound,
)
from scalable.domain.names import NamespaceName, TopicName
from scalable.metadata.autoscale import DecisionRecord
from scalable.metadata.clock import MAX_TIME_MS
from scalable.replay.recorded import PolicyRun
from scalable.services import policies
from scalable.services.autoscale import evaluate, simulation
from scalable.services.autoscale.simulation import Simulation
from scalable.wire import rest
from scalable.wire.described import PolicyOverrideJson

api = Router("Autoscaler")

NAMESPACE_POLICY = f"{NAMESPACE}/scalableTopicAutoScalePolicy"


class ListDecisionsQuery(PageQuery):
    """`beforeId` excludes that decision and newer ones."""

    before_id: Identifier | None = None


@api.get(f"{TOPIC}/decisions", Permission.LOOKUP, errors=[TopicNotFound], attached=True)
def list_decisions(topic: TopicName, query: ListDecisionsQuery) -> rest.DecisionPage:
    """List autoscale decisions, newest first."""
    decisions = evaluate.list_decisions(
        name=topic, limit=query.fetch_limit, offset=query.offset, before=query.before_id
    )
    return {
        "decisions": query.page(decisions, DecisionRecord.to_json),
        "nextOffset": query.next_offset(decisions),
    }


class SearchDecisionsQuery(TopicSelectorQuery):
    """`latest` considers only each topic's latest decision. With `kind=BLOCKED`, it lists blocked topics.

    `acted` keeps the decisions that requested an operation.
    Decisions that only report missing load data are left out, unless `topic` is given.
    """

    kind: DecisionKind | None = None
    acted: bool = False
    latest: bool = False
    from_ms: TimeMs = 0
    to_ms: TimeMs = MAX_TIME_MS


@api.get("admin/v2/scalable-decisions", Permission.AUTHENTICATED)
def search_decisions(query: SearchDecisionsQuery, subject: Subject) -> rest.TopicDecisionPage:
    """Search the autoscale decisions of the caller's topics, newest first."""
    topic_decisions = evaluate.search_decisions(
        subject=subject,
        selector=query.to_selector(),
        kind=query.kind,
        acted=query.acted,
        latest=query.latest,
        from_ms=query.from_ms,
        to_ms=query.to_ms,
        limit=query.fetch_limit,
        offset=query.offset,
    )
    return {
        "decisions": query.page(topic_decisions, lambda pair: _serialize_topic_decision(*pair)),
        "nextOffset": query.next_offset(topic_decisions),
    }


def _serialize_topic_decision(topic: TopicName, decision: DecisionRecord) -> rest.TopicDecision:
    return {**decision.to_json(), "topic": str(topic)}


class SimulationQuery(TimeRangeQuery):
    """The history to replay lasts `windowSeconds` and ends at `toMs`, or else now."""

    window_seconds: Annotated[int, Meta(ge=120, le=7 * 86_400)] = 3_600


@api.post(
    f"{TOPIC}/autoScalePolicy/simulate",
    Permission.LOOKUP,
    errors=[TopicNotFound, MalformedPolicy, PolicyInvalid],
    attached=True,
    read_only=True,
    replayable=False,
)
def simulate_policy(
    topic: TopicName, query: SimulationQuery, body: PolicyOverrideJson
) -> rest.Simulation | None:
    """Compare a policy override with the current one on recorded load (204 if there is none)."""
    result = simulation.simulate_policy(name=topic, override=body, window=query.window)
    return None if result is None else serialize_simulation(result)


def serialize_simulation(simulation: Simulation) -> rest.Simulation:
    return {
        "fromMs": simulation.recording.from_ms,
        "stepMs": simulation.recording.point_ms,
        "msgRateIn": simulation.recording.to_points(simulation.recording.load).round(2).tolist(),
        "actual": _serialize_run(simulation.actual),
        "current": _serialize_run(simulation.current),
        "proposed": _serialize_run(simulation.proposed),
    }


def _serialize_run(run: PolicyRun) -> rest.PolicyRun:
    return {
        "segments": run.segments,
        "busiestMsgRateIn": run.busiest_msg_rate_in,
        "splitThreshold": run.split_threshold,
        "meanSegments": run.mean_segments,
        "overloadedMs": run.overloaded_ms,
        "splits": run.splits,
        "merges": run.merges,
    }


@api.post(
    f"{TOPIC}/decisions/preview",
    Permission.LOOKUP,
    errors=[
        TopicNotFound,
        SegmentsProtected,
        MalformedPolicy,
        PolicyInvalid,
        ScalingWindowEnded,
    ],
    attached=True,
    read_only=True,
    replayable=False,
)
def preview_decision(topic: TopicName, body: PolicyOverrideJson | None) -> rest.DecisionPreview:
    """Preview the next autoscale decision, optionally under a different policy."""
    decision, effective = evaluate.preview_decision(name=topic, override=body)
    return {"decision": add_summary(decision.explanation), "policy": serialize_policy(effective)}


def serialize_policy(effective: EffectivePolicy) -> rest.EffectivePolicy:
    return cast("rest.EffectivePolicy", effective.to_json())  # The domain cannot import the response types.


# Policies


@api.get(f"{TOPIC}/autoScalePolicy", Permission.LOOKUP, errors=[TopicNotFound], attached=True)
def get_policy(topic: TopicName) -> PolicyOverrideJson | None:
    """Get a topic's autoscale policy override (204 if it has none)."""
    return policies.get_auto_scale_policy(scope=topic)


@api.post(
    f"{TOPIC}/autoScalePolicy",
    Permission.ADMIN,
    errors=[
        TopicNotFound,
        MalformedPolicy,
        PolicyInvalid,
        ScalingWindowEnded,
        EpochMismatch,
        LimitExceeded,
    ],
    audit="topic.policy",
    attached=True,
)
def set_policy(topic: TopicName, query: EpochQuery, body: PolicyOverrideJson, subject: Subject) -> None:
    """Replace a topic's autoscale policy override."""
    policies.set_auto_scale_policy(
        scope=topic, override=body, expected_epoch=query.epoch, limited=not subject.superuser
    )


@api.delete(
    f"{TOPIC}/autoScalePolicy",
    Permission.ADMIN,
    errors=[TopicNotFound, EpochMismatch],
    audit="topic.policy",
    attached=True,
)
def remove_policy(topic: TopicName, query: EpochQuery) -> None:
    """Remove a topic's autoscale policy override."""
    policies.remove_auto_scale_policy(scope=topic, expected_epoch=query.epoch)


@api.get(f"{TOPIC}/autoScalePolicy/effective", Permission.LOOKUP, errors=[TopicNotFound], attached=True)
def get_effective_policy(topic: TopicName) -> rest.EffectivePolicy:
    """Get a topic's effective autoscale policy and the source of each field."""
    return serialize_policy(policies.effective_policy(scope=topic))


@api.get(NAMESPACE_POLICY, Permission.LOOKUP, errors=[NamespaceNotFound], attached=True)
def get_namespace_policy(namespace: NamespaceName) -> PolicyOverrideJson | None:
    """Get a namespace's autoscale policy override (204 if it has none)."""
    return policies.get_auto_scale_policy(scope=namespace)


@api.post(
    NAMESPACE_POLICY,
    Permission.ADMIN,
    errors=[
        NamespaceNotFound,
        MalformedPolicy,
        PolicyInvalid,
        ScalingWindowEnded,
        LimitExceeded,
    ],
    audit="namespace.policy",
    attached=True,
)
def set_namespace_policy(namespace: NamespaceName, body: PolicyOverrideJson, subject: Subject) -> None:
    """Replace a namespace's autoscale policy override."""
    policies.set_auto_scale_policy(scope=namespace, override=body, limited=not subject.superuser)


@api.delete(
    NAMESPACE_POLICY, Permission.ADMIN, errors=[NamespaceNotFound], audit="namespace.policy", attached=True
)
def remove_namespace_policy(namespace: NamespaceName) -> None:
    """Remove a namespace's autoscale policy override."""
    policies.remove_auto_scale_policy(scope=namespace)


@api.get(f"{NAMESPACE_POLICY}/effective", Permission.LOOKUP, errors=[NamespaceNotFound], attached=True)
def get_effective_namespace_policy(namespace: NamespaceName) -> rest.EffectivePolicy:
    """Get a namespace's effective autoscale policy and the source of each field."""
    return serialize_policy(policies.effective_policy(scope=namespace))


@api.post(
    f"{NAMESPACE_POLICY}/preview",
    Permission.LOOKUP,
    errors=[NamespaceNotFound, MalformedPolicy, PolicyInvalid, ScalingWindowEnded],
    attached=True,
    read_only=True,
    replayable=False,
)
def preview_namespace_policy(namespace: NamespaceName, body: PolicyOverrideJson) -> rest.EffectivePolicy:
    """Validate and resolve a namespace's policy override without saving it."""
    return serialize_policy(policies.preview_policy(scope=namespace, override=body))
