"""Find what is wrong now. Each kind of fact is read for all topics at once."""

import json
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from time import monotonic
from typing import Any

from django.conf import settings

from scalable.domain import diagnosis
from scalable.domain.autoscale.decision import GuardCode, Proposal
from scalable.domain.autoscale.nodes import propose_node_splits
from scalable.domain.autoscale.policy import AutoScalePolicy, violations
from scalable.domain.autoscale.snapshot import EvaluationContext, ratio
from scalable.domain.diagnosis import OFF, Finding, Resource, Thresholds, reaches
from scalable.domain.errors import SegmentStoreMissing, TopicNotFound
from scalable.domain.load import METRICS
from scalable.domain.quotas import RECLAIM_TO_FRACTION, Quota, QuotaKeeper, QuotaUsage
from scalable.domain.ranges import count_offsets
from scalable.domain.replication import is_reserved
from scalable.domain.segments import place_segments
from scalable.domain.subscriptions.dead_letters import select_handlers
from scalable.domain.subscriptions.standby import Sharing
from scalable.metadata import autoscale, load, losses, migration, subscriptions
from scalable.metadata import diagnosis as facts
from scalable.metadata import limits as limit_metadata
from scalable.metadata import topics as topic_metadata
from scalable.metadata.diagnosis import HotSegment
from scalable.services import quotas, retention
from scalable.services.autoscale.snapshot import read_inputs
from scalable.services.cluster import Component, Health
from scalable.services.diagnosis.pauses import find_pause_problems
from scalable.services.diagnosis.replicated import find_standby_dead_letters, find_subscription_problems
from scalable.services.diagnosis.storage import find_storage_problems
from scalable.services.limits import list_split_limits, list_storage_limits
from scalable.services.load import load_known
from scalable.services.policies import MALFORMED_POLICY_ERRORS, resolve_auto_scale_policy
from scalable.services.quotas import TopicUsage
from scalable.services.replication import failover
from scalable.services.subscriptions.counting import read_common_backlog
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
CELERY_TASKS = {"autoscaler", "diagnosis"}
FIRST_RUN_MS = 15_000
"""How long a task may take to run again after Celery has recovered."""


def find_service_problems(health: Health) -> Iterator[Finding]:
    """Report each failed component. While Celery is down, its silent tasks are not problems of their own."""
    has_celery = {"worker", "beat"} <= {each.kind for each in health.components if each.status == "healthy"}
    for component in health.components:
        is_silent_task = component.kind in CELERY_TASKS and component.status in {"stalled", "down"}
        if component.has_failed and (has_celery or not is_silent_task):
            yield _describe_component(component, wait_ms=FIRST_RUN_MS if is_silent_task else 0)


def _describe_component(component: Component, *, wait_ms: int) -> Finding:
    kind, name = component.kind, component.name
    label = "The Celery worker" if name == "worker" else SERVICE_NAMES.get(kind, "{}").format(name)
    # The detail of a failing task is an exception's text, which may quote a message.
    is_failing = component.status == "failing" and kind != "postgres"

    return Finding(
        "service",
        "critical" if kind in CRITICAL_SERVICES else "warning",
        Resource(),
        f"{label} is {component.status}.",
        "Read the task's last error in the list of periodic tasks." if is_failing else component.detail,
        {"cause": kind, "status": component.status},
        # If a saturated node then dies, webhooks must hear of a new problem.
        f"{name} (saturated)" if component.status == "saturated" else name,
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
    yield from find_storage_problems()
    yield from _find_blocks()
    yield from _find_dead_letters(find_standby_dead_letters(replicated))
    yield from find_subscription_problems(replicated)
    yield from find_pause_problems(now_ms=now_ms)
    yield from _find_full_topics()
    yield from _find_full_scopes()
    yield from _find_split_limits()
    yield from _find_link_problems()
    yield from _find_differing_settings()
    yield from _find_missing_schemas()


def _find_scaling_problems(now_ms: int, overloaded: Collection[int | None]) -> Iterator[Finding]:
    watermark_ms = load.newest_watermark_ms()
    invalid: dict[int, str] = {}
    policies: dict[int, AutoScalePolicy] = {}
    limits: dict[int, tuple[float, ...]] = {}

    for own, inherited, incarnations in facts.group_by_policy():
        try:
            policy = resolve_auto_scale_policy(json.loads(own or "{}"), json.loads(inherited or "{}")).policy
            violation = "; ".join(violations(policy))
        except MALFORMED_POLICY_ERRORS:
            violation = "it cannot be read"
        if violation:
            invalid |= dict.fromkeys(incarnations, violation[:MAX_VIOLATION_CHARACTERS])
            continue

        is_known = load_known(
            watermark_ms=watermark_ms, now_ms=now_ms, rate_window_seconds=policy.rate_window_seconds
        )
        # Old rates start no problem. But an outage of the load reporter does not end one either.
        watched = [key for key in incarnations if is_known or key in overloaded]
        policies |= dict.fromkeys(watched, policy)
        limits |= dict.fromkeys(watched, tuple(policy.split_thresholds.values()))

    for key, topic in facts.read_topics(invalid).items():
        yield diagnosis.describe_invalid_policy(topic.resource, invalid[key])

    # A topic has one overload problem, and the later finding wins.
    yield from _find_node_overloads(policies, now_ms)
    yield from _find_overloads(policies, limits)


def _find_node_overloads(policies: Mapping[int, AutoScalePolicy], now_ms: int) -> Iterator[Finding]:
    """Ask the autoscaler's rule why it does not split the segments that saturate a node."""
    heavy = facts.list_heavy_topics(
        {key: policy.split_node_share_threshold for key, policy in policies.items()}
    )
    if not heavy:
        return

    watched, decisions = facts.read_topics(heavy), autoscale.latest_decision_by_topic(heavy)
    for inputs in read_inputs(topic_metadata.read_many(watched), now_ms=now_ms, on_error=lambda *_: None):
        key, snapshot = inputs.topic.incarnation, inputs.snapshot
        resource, thresholds = watched[key]
        # Stale loads get here only for a topic that already has the problem.
        proposals = propose_node_splits(EvaluationContext(replace(snapshot, load_known=True), now_ms))
        if not proposals or thresholds.overload_seconds == OFF:
            continue

        margin = proposals[0].margin
        node_url = place_segments(snapshot.layout.active, snapshot.nodes, seed=key)[margin.segment_ids[0]]
        obstacle = _find_node_obstacle(
            proposals[0], snapshot.policy, decisions[key].explanation if key in decisions else {}
        )
        if obstacle and snapshot.nodes[node_url].is_saturated:
            yield diagnosis.describe_node_overload(
                resource,
                obstacle,
                segment_id=margin.segment_ids[0],
                share=margin.current,
                limit=margin.threshold,
                wait_ms=thresholds.overload_seconds * 1000,
            )


def _find_node_obstacle(
    proposal: Proposal, policy: AutoScalePolicy, explanation: Mapping[str, Any]
) -> str | None:
    if proposal.action is None:
        code = proposal.guards[0].code.value
        return code if code in diagnosis.NODE_OBSTACLES else None
    return _find_recent_obstacle(explanation) if policy.enabled else GuardCode.DISABLED.value


def _find_overloads(
    policies: Mapping[int, AutoScalePolicy], limits: Mapping[int, tuple[float, ...]]
) -> Iterator[Finding]:
    def urgency(hot: HotSegment) -> tuple[bool, float, int]:
        return hot.is_single_hash, ratio(tuple(hot.rates), limits[hot.incarnation]), -hot.segment_id

    worst = {hot.incarnation: hot for hot in sorted(facts.read_hot_segments(limits), key=urgency)}
    decisions = {key: each.explanation for key, each in autoscale.latest_decision_by_topic(worst).items()}
    obstacles = {
        key: _find_obstacle(hot, policies[key], decisions.get(key, {})) for key, hot in worst.items()
    }
    for key, (resource, thresholds) in facts.read_topics(worst).items():
        if (obstacle := obstacles[key]) and thresholds.overload_seconds != OFF:
            metric, rate, limit = max(
                zip(METRICS, worst[key].rates, limits[key], strict=True),
                key=lambda each: ratio((each[1],), (each[2],)),
            )
            yield diagnosis.describe_overload(
                resource,
                obstacle,
                segment_id=worst[key].segment_id,
                metric=metric,
                rate=rate,
                limit=limit,
                wait_ms=thresholds.overload_seconds * 1000,
                is_only_segment=worst[key].active_segments == 1,
                has_classic_clients=worst[key].has_classic_clients,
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
        return "REJECTED" if explanation.get("rejected") and not explanation.get("operationIds") else None

    for guard in explanation.get("heldBy", ()):
        code = str(guard["guard"])
        is_long_wait = code == GuardCode.SPLIT_COOLDOWN and guard["threshold"] > ROUTINE_COOLDOWN_SECONDS
        if is_long_wait or code in {GuardCode.OPERATION_FAILED, GuardCode.OPERATION_ABORTED}:
            return code
    return None


def _find_losses() -> Iterator[Finding]:
    ranges = losses.read_unacknowledged()
    peers = facts.read_peers(ranges)
    for key, topic in facts.read_topics(ranges).items():
        yield diagnosis.describe_loss(topic.resource, ranges[key], peers=peers[key])


def _find_blocks() -> Iterator[Finding]:
    blocks = get_storage().find_blocks()
    for key, (resource, thresholds) in facts.read_topics(blocks).items():
        if reaches(blocks[key].waiting_ms / 1000, thresholds.blocked_seconds):
            yield diagnosis.describe_block(resource, **blocks[key]._asdict())


def _find_dead_letters(standbys: Mapping[str, Sharing]) -> Iterator[Finding]:
    topics = [
        (topic, {name: count for name in select_handlers(backlogs) if (count := backlogs[name]) is not None})
        for topic, backlogs in facts.read_dead_letter_topics()
    ]
    unread = [topic.resource.incarnation or 0 for topic, backlogs in topics if not backlogs]
    stored = get_storage().count_messages(incarnations=unread) if unread else {}
    deadline = monotonic() + COMPARING_SECONDS

    for (resource, thresholds), backlogs in topics:
        standby = standbys.get("/".join(resource[:3]))
        if standby and not standby.has_had_consumers:
            continue  # All of them came from a peer, which reports them.

        incarnation = resource.incarnation or 0
        messages = min(backlogs.values(), default=stored.get(incarnation, 0))
        # Several subscriptions may each have handled a part.
        if len(backlogs) > 1 and reaches(messages, thresholds.dead_letters) and monotonic() < deadline:
            with suppress(SegmentStoreMissing):
                left = read_common_backlog(incarnation, backlogs.__contains__).values()
                messages = min(messages, sum(count_offsets(each.offsets) for each in left))
        if reaches(messages, thresholds.dead_letters):
            yield diagnosis.describe_dead_letters(
                resource, messages, active_peer=standby.active_peer if standby else None
            )


def _find_full_topics() -> Iterator[Finding]:
    """The last measured size selects the topics to measure again. No backlog exceeds its topic's size."""
    candidates = {
        topic.resource.incarnation or 0: (topic, quota, has_dropped)
        for topic, quota, has_dropped, size_bytes in facts.read_limited_topics()
        for limit_bytes in (quota.storage_bytes, quota.backlog_bytes)
        if limit_bytes
        and (
            topic.thresholds.is_full(size_bytes, limit_bytes) or _is_dropping(quota, has_dropped, size_bytes)
        )
    }
    if not candidates:
        return

    forever = facts.list_kept_forever(candidates, default_seconds=settings.SCALABLE_RETENTION_SECONDS)
    replicated: dict[int, set[str]] = {key: set() for key in candidates}
    for record in subscriptions.list_for_topics(candidates):
        if record.replicated:
            replicated[record.incarnation].add(record.name)

    for key, usage in quotas.measure_topics(list(candidates)).items():
        (resource, thresholds), quota, has_dropped = candidates[key]
        fullest = max(usage.compare(quota), key=lambda limit: limit.used_bytes / limit.limit_bytes)
        keeper = _find_largest_backlog(usage, replicated[key])

        if thresholds.quota_percent != OFF and _is_dropping(quota, has_dropped, usage.largest_backlog_bytes):
            yield diagnosis.describe_dropping(resource, keeper)
        elif thresholds.is_full(fullest.used_bytes, fullest.limit_bytes):
            if fullest.quota == "storage":
                keeper = (
                    _find_history(usage, is_forever=key in forever and quota.action == "reject") or keeper
                )
            yield diagnosis.describe_quota(resource, fullest, quota.action, keeper)


def _find_largest_backlog(usage: TopicUsage, replicated: Collection[str]) -> QuotaKeeper:
    if not usage.backlogs:
        return QuotaKeeper("unsubscribed")

    # A link wins a tie, so that nobody clears a backlog while the link would keep its messages anyway.
    largest = max(usage.backlogs, key=lambda name: (usage.backlogs[name], is_reserved(name)))
    return QuotaKeeper("subscription", largest, is_replicated=largest in replicated)


def _find_history(usage: TopicUsage, *, is_forever: bool) -> QuotaKeeper | None:
    """Return what keeps a topic's messages, unless consuming its largest backlog would make room."""
    if is_forever:
        return QuotaKeeper("retention")
    if all(map(is_reserved, usage.backlogs)):
        return QuotaKeeper("unsubscribed")
    if 2 * usage.largest_backlog_bytes < usage.storage_bytes:
        return QuotaKeeper("acknowledged")
    return None


def _is_dropping(quota: Quota, has_dropped: bool, backlog_bytes: int) -> bool:
    """Eviction keeps such a backlog just below the limit, so the usual threshold would miss it."""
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

    full = [scope for scope, (thresholds, limit) in limits.items() if thresholds.is_full(sizes[scope], limit)]
    # The stored sizes only select the tenants to measure again.
    if full:
        sizes = _measure_tenants({scope.tenant for scope in full})
    for scope in full:
        thresholds, limit_bytes = limits[scope]
        if thresholds.is_full(sizes[scope], limit_bytes):
            usage = QuotaUsage(
                "total_storage" if scope.namespace else "tenant_storage", sizes[scope], limit_bytes
            )
            yield diagnosis.describe_quota(scope, usage)

    for tenant in quotas.find_tenants_off_disk():
        yield diagnosis.describe_quota(Resource(tenant), QuotaUsage("disk", 1, 1))


def _measure_tenants(tenants: Collection[str]) -> Counter[Resource]:
    """Return the stored bytes of the tenants and of their namespaces."""
    topics = facts.list_topics_in(tenants)
    measured = get_storage().topic_sizes(incarnations=[key for key, _, _ in topics])
    sizes: Counter[Resource] = Counter()
    for key, tenant, namespace in topics:
        sizes.update(dict.fromkeys((Resource(tenant), Resource(tenant, namespace)), measured.get(key, 0)))
    return sizes


def _find_split_limits() -> Iterator[Finding]:
    """Report the limits that will soon refuse splits, and the topics whose sealed segments fill them."""
    uses = list_split_limits(min_ratio=SPLIT_LIMIT_WARNING_RATIO)
    full = [(Resource(*use.path.partition("/")[::2]), use) for use in uses]

    largest: dict[Resource, int] = {}
    for scope, use in full[:EXPLAINED_LIMITS]:
        by_cursors = use.name == "cursors"
        largest.update(facts.list_most_sealed(scope, by_cursors=by_cursors, limit=TOPICS_PER_LIMIT))

    for resource, count in largest.items():
        with suppress(TopicNotFound):
            keeper = retention.find_keeper(resource.incarnation or 0, sealed_segments=count)
            yield diagnosis.describe_sealed_segments(resource, count, keeper)

    for scope, use in full:
        yield diagnosis.describe_split_limit(scope, use.name, int(100 * use.ratio))


def _find_missing_schemas() -> Iterator[Finding]:
    """The problem lasts as long as a copied message does."""
    parents = {each.incarnation: len(each.details.partitions) for each in migration.list_without_schemas()}
    for key, topic in facts.read_topics(parents).items():
        if any(map(get_storage().sizes(incarnation=key).get, range(parents[key]))):
            yield diagnosis.describe_missing_schemas(topic.resource)


def _find_link_problems() -> Iterator[Finding]:
    links = facts.read_links()
    held = (
        get_storage().find_held(incarnations=[topic.resource.incarnation or 0 for topic, _ in links])
        if links
        else {}
    )
    blocked = {incarnation for incarnation, _ in held}

    for (resource, thresholds), link in links:
        is_blocked = resource.incarnation in blocked
        if finding := diagnosis.describe_link(resource, link, thresholds, is_blocked=is_blocked):
            yield finding


def _find_differing_settings() -> Iterator[Finding]:
    for status, differences in failover.find_differences():
        name = status.topic
        resource = Resource(name.tenant, name.namespace, name.name, status.incarnation)
        yield diagnosis.describe_differences(resource, status.source, differences)
