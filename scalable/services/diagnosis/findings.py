"""Find what is wrong now. Each kind of fact is read for all topics at once."""

import json
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from time import monotonic
from typing import Any

from django.conf import settings

from scalable.domain.autoscale.decision import GuardCode, Proposal
from scalable.domain.autoscale.nodes import propose_node_splits
from scalable.domain.autoscale.policy import AutoScalePolicy, violations
from scalable.domain.autoscale.snapshot import EvaluationContext, ratio
from scalable.domain.diagnosis import problems
from scalable.domain.diagnosis.problems import OFF, Finding, Resource, Thresholds, reaches
from scalable.domain.errors import TopicNotFound
from scalable.domain.load import METRICS
from scalable.domain.names import TopicName, is_attached
from scalable.domain.quotas import RECLAIM_TO_FRACTION, Quota, QuotaKeeper, QuotaLimit, QuotaUsage
from scalable.domain.replication import is_reserved
from scalable.domain.segments import place_segments
from scalable.domain.subscriptions.standby import Sharing
from scalable.metadata import autoscale, load, losses, subscriptions
from scalable.metadata import limits as limit_metadata
from scalable.metadata import topics as topic_metadata
from scalable.metadata.dead_letters import find_sources, read_handlers
from scalable.metadata.diagnosis import problems as facts
from scalable.metadata.diagnosis.problems import HotSegment
from scalable.services import quotas, retention
from scalable.services.autoscale.snapshot import read_inputs
from scalable.services.cluster import Component, Health
from scalable.services.diagnosis.attached import (
    find_attached_dead_letters,
    find_cluster_problems,
    find_full_attached_topics,
    find_obstacles,
    find_strays,
)
from scalable.services.diagnosis.idle import find_idle_topics
from scalable.services.diagnosis.pauses import find_pause_problems
from scalable.services.diagnosis.replicated import find_standby_dead_letters, find_subscription_problems
from scalable.services.diagnosis.storage import find_storage_problems
from scalable.services.limits import list_split_limits, list_storage_limits
from scalable.services.load import load_known
from scalable.services.policies import MALFORMED_POLICY_ERRORS, resolve_auto_scale_policy
from scalable.services.quotas import TopicUsage
from scalable.services.replication import failover
from scalable.services.subscriptions.dead_letters import count_unhandled, read_unhandled
from scalable.storage.registry import get_storage

# Services

SERVICE_NAMES = {
    "node": "Node {}",
    "worker": "Celery worker {}",
    "beat": "Celery beat",
    "autoscaler": "The autoscaler",
    "diagnosis": "The diagnosis of topics",
    "task": "The periodic task {}",
    "spark": "The Spark load reporter",
    "disk": "The database's disk",
    "clock": "The database's clock",
}
CRITICAL_SERVICES = {"worker", "beat", "diagnosis", "valkey", "pulsar", "disk"}
CELERY_SERVICES = {"worker", "beat", "valkey"}
CELERY_TASKS = {"autoscaler", "diagnosis"}
FIRST_RUN_MS = 15_000
"""How long a component may take to work again after the cause of its failure has ended."""


def find_service_problems(health: Health) -> Iterator[Finding]:
    """Report each failed component, unless the failure of another explains it."""
    healthy_kinds = {component.kind for component in health.components if component.status == "healthy"}
    failed_components = [component for component in health.components if component.has_failed]

    for component in failed_components:
        possible_causes = _list_possible_causes(component)
        if possible_causes <= healthy_kinds:
            yield _describe_component(component, wait_ms=FIRST_RUN_MS if possible_causes else 0)

    if settings.SCALABLE_TOPICS_ENABLED:
        yield from find_cluster_problems(can_poll=healthy_kinds >= CELERY_SERVICES)


def _list_possible_causes(component: Component) -> set[str]:
    """Return the kinds of components whose failure would give this component its status."""
    if component.kind in CELERY_TASKS and component.status in {"stalled", "down"}:
        return CELERY_SERVICES
    if component.kind in {"worker", "beat"} and component.status == "failing":
        return {"valkey"}
    return set()


def _describe_component(component: Component, *, wait_ms: int) -> Finding:
    kind = component.kind
    name = component.name
    label = "The Celery worker" if name == "worker" else SERVICE_NAMES.get(kind, "{}").format(name)
    # The detail of a failing task is an exception's text, which may quote a message.
    is_failing = component.status == "failing" and kind in {"task", *CELERY_TASKS}

    return Finding(
        "service",
        "critical" if kind in CRITICAL_SERVICES else "warning",
        Resource(),
        f"{label} is {component.status}.",
        "Read the task's last error in the list of periodic tasks." if is_failing else component.detail,
        {"cause": kind, "status": component.status},
        # If a busy component then stops, webhooks must hear of a new problem.
        f"{name} ({component.status})" if component.is_busy else name,
        component.last_seen_at_ms,
        wait_ms,
    )


# Topics

ROUTINE_COOLDOWN_SECONDS = 300
"""Waiting for a cooldown of up to this length is a normal part of scaling."""
MAX_VIOLATION_CHARACTERS = 300
COMPARING_SECONDS = 2.0
"""How long one run compares the subscriptions of dead-letter topics."""
SPLIT_LIMIT_WARNING_RATIO = 0.8
EXPLAINED_LIMITS = 10
TOPICS_PER_LIMIT = 3
DROPPING_FRACTION = RECLAIM_TO_FRACTION - 0.15
"""Eviction deletes whole batches, so it can leave less than it aims for."""


def find_topic_problems(*, now_ms: int, overloaded: Collection[int | None]) -> Iterator[Finding]:
    """`overloaded` are the topics that already have an overload problem."""
    replicated = facts.read_replicated_subscriptions()

    yield from _find_scaling_problems(now_ms, overloaded)
    yield from _find_losses()
    yield from find_strays()
    yield from find_obstacles()
    yield from find_storage_problems()
    yield from _find_blocks()
    yield from _find_dead_letters(find_standby_dead_letters(replicated))
    yield from _find_left_subscriptions()
    yield from find_subscription_problems(replicated)
    yield from find_pause_problems(now_ms=now_ms)
    yield from find_idle_topics(now_ms=now_ms)
    yield from _find_full_topics()
    yield from find_full_attached_topics()
    yield from _find_full_scopes()
    yield from _find_split_limits()
    yield from _find_link_problems()
    yield from _find_differing_settings()


def _find_scaling_problems(now_ms: int, overloaded: Collection[int | None]) -> Iterator[Finding]:
    watermark_ms = load.newest_watermark_ms()
    violations_by_topic: dict[int, str] = {}
    policies: dict[int, AutoScalePolicy] = {}
    split_thresholds: dict[int, tuple[float, ...]] = {}

    for topic_json, namespace_json, incarnations in facts.group_by_policy():
        try:
            topic_override = json.loads(topic_json or "{}")
            namespace_override = json.loads(namespace_json or "{}")
            policy = resolve_auto_scale_policy(topic_override, namespace_override).policy
            violation = "; ".join(violations(policy))
        except MALFORMED_POLICY_ERRORS:
            violation = "it cannot be read"
        if violation:
            violations_by_topic |= dict.fromkeys(incarnations, violation[:MAX_VIOLATION_CHARACTERS])
            continue

        is_known = load_known(
            watermark_ms=watermark_ms, now_ms=now_ms, rate_window_seconds=policy.rate_window_seconds
        )
        # Old rates start no problem. But an outage of the load reporter does not end one either.
        watched = [incarnation for incarnation in incarnations if is_known or incarnation in overloaded]
        policies |= dict.fromkeys(watched, policy)
        split_thresholds |= dict.fromkeys(watched, tuple(policy.split_thresholds.values()))

    for incarnation, topic in facts.read_topics(violations_by_topic).items():
        yield problems.describe_invalid_policy(topic.resource, violations_by_topic[incarnation])

    # A topic has one overload problem, and the later finding wins.
    yield from _find_node_overloads(policies, now_ms)
    yield from _find_overloads(policies, split_thresholds)


def _find_node_overloads(policies: Mapping[int, AutoScalePolicy], now_ms: int) -> Iterator[Finding]:
    """Ask the autoscaler's rule why it does not split the segments that saturate a node."""
    heavy = facts.list_heavy_topics(
        {incarnation: policy.split_node_share_threshold for incarnation, policy in policies.items()}
    )
    if not heavy:
        return

    watched = facts.read_topics(heavy)
    decisions = autoscale.latest_decision_by_topic(heavy)
    for inputs in read_inputs(topic_metadata.read_many(watched), now_ms=now_ms, on_error=lambda *_: None):
        incarnation = inputs.topic.incarnation
        snapshot = inputs.snapshot
        resource, thresholds = watched[incarnation]
        # Stale loads get here only for a topic that already has the problem.
        proposals = propose_node_splits(EvaluationContext(replace(snapshot, load_known=True), now_ms))
        if not proposals or thresholds.overload_seconds == OFF:
            continue

        proposal = proposals[0]
        margin = proposal.margin
        segment_id = margin.segment_ids[0]
        placement = place_segments(
            snapshot.layout.active, snapshot.nodes, seed=incarnation, leader=snapshot.leader_url
        )
        node_url = placement[segment_id]

        explanation = decisions[incarnation].explanation if incarnation in decisions else {}
        obstacle = _find_node_obstacle(proposal, snapshot.policy, explanation)
        has_new_node = any(node.load_ratio is None for node in snapshot.nodes.values())
        if obstacle == GuardCode.NODES_BUSY and has_new_node:
            continue  # It may be idle, so do not advise adding another.

        if obstacle and snapshot.nodes[node_url].is_saturated:
            yield problems.describe_node_overload(
                resource,
                obstacle,
                segment_id=segment_id,
                share=margin.current,
                limit=margin.threshold,
                wait_ms=thresholds.overload_seconds * 1000,
            )


def _find_node_obstacle(
    proposal: Proposal, policy: AutoScalePolicy, explanation: Mapping[str, Any]
) -> str | None:
    if proposal.action is None:
        code = proposal.guards[0].code.value
        return code if code in problems.NODE_OBSTACLES else None
    return _find_recent_obstacle(explanation) if policy.enabled else GuardCode.DISABLED.value


def _find_overloads(
    policies: Mapping[int, AutoScalePolicy], limits: Mapping[int, tuple[float, ...]]
) -> Iterator[Finding]:
    def urgency(hot: HotSegment) -> tuple[bool, float, int]:
        return hot.is_single_hash, ratio(tuple(hot.rates), limits[hot.incarnation]), -hot.segment_id

    # The most urgent segment of a topic comes last, and so replaces the others.
    worst = {hot.incarnation: hot for hot in sorted(facts.read_hot_segments(limits), key=urgency)}
    decisions = autoscale.latest_decision_by_topic(worst)

    for incarnation, (resource, thresholds) in facts.read_topics(worst).items():
        hot = worst[incarnation]
        explanation = decisions[incarnation].explanation if incarnation in decisions else {}
        obstacle = _find_obstacle(hot, policies[incarnation], explanation)
        if not obstacle or thresholds.overload_seconds == OFF:
            continue

        rates = hot.rates
        topic_limits = limits[incarnation]
        ratios = [ratio((rate,), (limit,)) for rate, limit in zip(rates, topic_limits, strict=True)]
        worst_index = ratios.index(max(ratios))
        yield problems.describe_overload(
            resource,
            obstacle,
            segment_id=hot.segment_id,
            metric=METRICS[worst_index],
            rate=rates[worst_index],
            limit=topic_limits[worst_index],
            wait_ms=thresholds.overload_seconds * 1000,
            is_only_segment=hot.active_segments == 1,
            has_classic_clients=hot.has_classic_clients,
        )


def _find_obstacle(hot: HotSegment, policy: AutoScalePolicy, explanation: Mapping[str, Any]) -> str | None:
    if hot.is_single_hash:
        return GuardCode.SEGMENT_TOO_NARROW.value
    for guard in explanation.get("heldBy", ()):
        if guard["guard"] == GuardCode.HOT_KEY and hot.segment_id in guard["segmentIds"]:
            return GuardCode.HOT_KEY.value

    if not policy.enabled:
        return GuardCode.DISABLED.value
    if hot.active_segments >= policy.max_segments:
        return GuardCode.MAX_SEGMENTS.value
    return _find_recent_obstacle(explanation)


def _find_recent_obstacle(explanation: Mapping[str, Any]) -> str | None:
    """Return what kept the autoscaler's last decision from splitting, unless it was a routine wait."""
    if explanation.get("action"):
        was_rejected = explanation.get("rejected") and not explanation.get("operationIds")
        return "REJECTED" if was_rejected else None

    for guard in explanation.get("heldBy", ()):
        code = str(guard["guard"])
        is_long_wait = code == GuardCode.SPLIT_COOLDOWN and guard["threshold"] > ROUTINE_COOLDOWN_SECONDS
        if is_long_wait or code in {GuardCode.OPERATION_FAILED, GuardCode.OPERATION_ABORTED}:
            return code
    return None


def _find_losses() -> Iterator[Finding]:
    ranges = losses.read_unacknowledged()
    peers = facts.read_peers(ranges)
    for incarnation, topic in facts.read_topics(ranges).items():
        yield problems.describe_loss(topic.resource, ranges[incarnation], peers=peers[incarnation])


def _find_blocks() -> Iterator[Finding]:
    blocks = get_storage().find_blocks()
    for incarnation, (resource, thresholds) in facts.read_topics(blocks).items():
        if reaches(blocks[incarnation].waiting_ms / 1000, thresholds.blocked_seconds):
            yield problems.describe_block(resource, **blocks[incarnation]._asdict())


def _find_dead_letters(standbys: Mapping[str, Sharing]) -> Iterator[Finding]:
    topics = []
    for topic, backlogs in facts.read_dead_letter_topics():
        if is_attached(topic.resource.tenant):
            yield from find_attached_dead_letters(topic, backlogs)
        else:
            topics.append((topic, backlogs))
    if not topics:
        return

    incarnations = [topic.resource.incarnation or 0 for topic, _ in topics]
    all_handlers = read_handlers(incarnations)
    stored_counts = get_storage().count_messages(incarnations=incarnations)
    sizes = get_storage().topic_sizes(incarnations=incarnations)
    sources = find_sources([TopicName(*topic.resource[:3]) for topic, _ in topics])

    deadline = monotonic() + COMPARING_SECONDS
    for (resource, thresholds), backlogs in topics:
        path = "/".join(resource[:3])
        standby = standbys.get(path)
        if standby and not standby.has_had_consumers:
            continue  # All of them came from a peer, which reports them.

        incarnation = resource.incarnation or 0
        handlers = all_handlers.get(incarnation, {})
        stored_count = stored_counts.get(incarnation, 0)
        # A handler's backlog has all unhandled dead letters, unless the handler has started after some.
        bounds = [
            count
            for name, starts in handlers.items()
            if not starts and (count := backlogs.get(name)) is not None
        ]
        messages = min([stored_count, *bounds])

        # Several subscriptions may each have handled a part.
        is_exact = not handlers or len(handlers) == len(bounds) == 1
        if not is_exact and reaches(messages, thresholds.dead_letters) and monotonic() < deadline:
            messages = min(messages, count_unhandled(read_unhandled(incarnation, handlers)))

        if reaches(messages, thresholds.dead_letters):
            yield problems.describe_dead_letters(
                resource,
                messages,
                size_bytes=sizes.get(incarnation, 0) * messages // max(1, stored_count),
                source=sources.get(path),
                active_peer=standby.active_peer if standby else None,
            )


def _find_left_subscriptions() -> Iterator[Finding]:
    """These replace the lag problems of the same subscriptions, whose advice is to start a consumer."""
    for (resource, thresholds), name in facts.read_left_subscriptions():
        if thresholds.lag_seconds != OFF:
            yield problems.describe_left_subscription(resource, name, thresholds)


def _find_full_topics() -> Iterator[Finding]:
    """The last measured size selects the topics to measure again. No backlog exceeds its topic's size."""
    candidates = {}
    for topic, quota, has_dropped, size_bytes in facts.read_limited_topics(min_fraction=DROPPING_FRACTION):
        limits_bytes = [
            limit_bytes for limit_bytes in (quota.storage_bytes, quota.backlog_bytes) if limit_bytes
        ]
        may_be_full = any(topic.thresholds.is_full(size_bytes, limit_bytes) for limit_bytes in limits_bytes)
        if may_be_full or (limits_bytes and _is_dropping(quota, has_dropped, size_bytes)):
            candidates[topic.resource.incarnation or 0] = topic, quota, has_dropped
    if not candidates:
        return

    kept_forever = facts.list_kept_forever(candidates, default_seconds=settings.SCALABLE_RETENTION_SECONDS)
    replicated: dict[int, set[str]] = {incarnation: set() for incarnation in candidates}
    for record in subscriptions.list_for_topics(candidates):
        if record.replicated:
            replicated[record.incarnation].add(record.name)

    for incarnation, usage in quotas.measure_topics(list(candidates)).items():
        (resource, thresholds), quota, has_dropped = candidates[incarnation]
        fullest = max(usage.compare(quota), key=lambda limit: limit.used_bytes / limit.limit_bytes)
        keeper = _find_largest_backlog(usage, replicated[incarnation])

        if thresholds.quota_percent != OFF and _is_dropping(quota, has_dropped, usage.largest_backlog_bytes):
            yield problems.describe_dropping(resource, keeper)
        elif thresholds.is_full(fullest.used_bytes, fullest.limit_bytes):
            if fullest.quota == "storage":
                is_forever = incarnation in kept_forever and quota.action == "reject"
                keeper = _find_history(usage, is_forever=is_forever) or keeper
            yield problems.describe_quota(resource, fullest, quota.action, keeper)


def _find_largest_backlog(usage: TopicUsage, replicated: Collection[str]) -> QuotaKeeper:
    if usage.is_kept_by_dead_letters:
        return QuotaKeeper("dead_letters")
    if not usage.backlogs:
        return QuotaKeeper("unsubscribed")

    # A link wins a tie, so that nobody clears a backlog while the link would keep its messages anyway.
    largest = max(usage.backlogs, key=lambda name: (usage.backlogs[name], is_reserved(name)))
    return QuotaKeeper("subscription", largest, is_replicated=largest in replicated)


def _find_history(usage: TopicUsage, *, is_forever: bool) -> QuotaKeeper | None:
    """Return what keeps a topic's messages, unless consuming its largest backlog would make room."""
    if is_forever:
        return QuotaKeeper("retention")
    if all(map(is_reserved, usage.backlogs)) and not usage.dead_letter_bytes:
        return QuotaKeeper("unsubscribed")
    if 2 * usage.largest_backlog_bytes < usage.storage_bytes:
        return QuotaKeeper("acknowledged")
    return None


def _is_dropping(quota: Quota, has_dropped: bool, backlog_bytes: int) -> bool:
    """Return whether eviction is dropping a backlog.

    Eviction keeps the backlog just below the limit, so the usual threshold would miss it.
    """
    is_nearly_full = backlog_bytes >= DROPPING_FRACTION * quota.smallest_limit_bytes
    return quota.action == "drop_oldest" and has_dropped and is_nearly_full


def _find_full_scopes() -> Iterator[Finding]:
    """Find the namespaces and tenants that are full. A tenant has no thresholds of its own."""
    tenant_limits = list_storage_limits(limit_metadata.cache.refresh())
    limits = {Resource(tenant): (Thresholds(), limit) for tenant, limit in tenant_limits.items()}
    sizes: Counter[Resource] = Counter()
    for (resource, thresholds), limit_bytes, size_bytes in facts.read_namespace_sizes(tenant_limits):
        sizes.update({resource: size_bytes, Resource(resource.tenant): size_bytes})
        if limit_bytes:
            limits[resource] = thresholds, limit_bytes

    full_scopes = [
        scope for scope, (thresholds, limit) in limits.items() if thresholds.is_full(sizes[scope], limit)
    ]
    # The stored sizes only select the tenants to measure again.
    if full_scopes:
        sizes = _measure_tenants({scope.tenant for scope in full_scopes})
    for scope in full_scopes:
        thresholds, limit_bytes = limits[scope]
        if thresholds.is_full(sizes[scope], limit_bytes):
            quota_limit: QuotaLimit = "total_storage" if scope.namespace else "tenant_storage"
            yield problems.describe_quota(scope, QuotaUsage(quota_limit, sizes[scope], limit_bytes))

    for tenant in quotas.find_tenants_off_disk():
        yield problems.describe_quota(Resource(tenant), QuotaUsage("disk", 1, 1))


def _measure_tenants(tenants: Collection[str]) -> Counter[Resource]:
    """Return the stored bytes of the tenants and of their namespaces."""
    topics = facts.list_topics_in(tenants)
    topic_sizes = get_storage().topic_sizes(incarnations=[incarnation for incarnation, _, _ in topics])

    sizes: Counter[Resource] = Counter()
    for incarnation, tenant, namespace in topics:
        size_bytes = topic_sizes.get(incarnation, 0)
        sizes[Resource(tenant)] += size_bytes
        sizes[Resource(tenant, namespace)] += size_bytes
    return sizes


def _find_split_limits() -> Iterator[Finding]:
    """Report the limits that will soon refuse splits, and the topics whose sealed segments fill them."""
    full_limits = []
    for use in list_split_limits(min_ratio=SPLIT_LIMIT_WARNING_RATIO):
        tenant, _, namespace = use.path.partition("/")
        full_limits.append((Resource(tenant, namespace), use))

    sealed_counts: dict[Resource, int] = {}
    for scope, use in full_limits[:EXPLAINED_LIMITS]:
        by_cursors = use.name == "cursors"
        sealed_counts.update(facts.list_most_sealed(scope, by_cursors=by_cursors, limit=TOPICS_PER_LIMIT))

    for resource, count in sealed_counts.items():
        with suppress(TopicNotFound):
            keeper = retention.find_keeper(resource.incarnation or 0, sealed_segments=count)
            yield problems.describe_sealed_segments(resource, count, keeper)

    for scope, use in full_limits:
        yield problems.describe_split_limit(scope, use.name, int(100 * use.ratio))


def _find_link_problems() -> Iterator[Finding]:
    links = facts.read_links()
    if not links:
        return

    held_segments = get_storage().find_held(
        incarnations=[topic.resource.incarnation or 0 for topic, _ in links]
    )
    blocked = {incarnation for incarnation, _ in held_segments}

    for (resource, thresholds), link in links:
        is_blocked = resource.incarnation in blocked
        if finding := problems.describe_link(resource, link, thresholds, is_blocked=is_blocked):
            yield finding


def _find_differing_settings() -> Iterator[Finding]:
    for status, differences in failover.find_differences():
        name = status.topic
        resource = Resource(name.tenant, name.namespace, name.name, status.incarnation)
        yield problems.describe_differences(resource, status.source, differences)
