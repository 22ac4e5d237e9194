"""Give the company some past incidents, with the changes that caused them, and a silence."""

from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, time, timedelta
from typing import Any, NamedTuple
from uuid import uuid4

from scalable.client import Admin
from scalable.domain.diagnosis import problems
from scalable.domain.diagnosis.history import EndedProblem
from scalable.domain.diagnosis.problems import Finding, Resource
from scalable.domain.names import TOPIC_SCHEME, TopicName
from scalable.domain.quotas import QuotaUsage
from scalable.metadata import topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.diagnosis import history
from scalable.models import AuditEvent
from tools.company import plan

PAYMENTS = "commerce/checkout-prod/payment-confirmed.v1"
PRICES = "commerce/catalog-prod/price-confirmed.v1"
INVOICES = "finance/billing-prod/invoice-created.v1"
PARCELS = "logistics/shipping-prod/parcel-updated.v1"


class Incident(NamedTuple):
    """A problem that lasted for some minutes."""

    finding: Finding
    start: datetime
    minutes: int
    occurrences: int = 1


def add_incidents(admin: Admin) -> None:
    midnight = datetime.combine(database_now().astimezone(UTC).date(), time(), UTC)
    incidents = [*_limit_payments(midnight - timedelta(days=1)), *_list_other_incidents(midnight)]

    entries = []
    for number, (finding, start, minutes, occurrences) in enumerate(incidents, start=1):
        problem = finding.to_problem(now_ms=milliseconds(start))
        ended_at_ms = milliseconds(start + timedelta(minutes=minutes))
        entries.append(EndedProblem(replace(problem, problem_id=-number), ended_at_ms, occurrences))
    history.write(entries)

    admin.create_silences(
        f"{plan.ORDERS}-{plan.MAILER.name}-DLQ",
        kind="dead_letters",
        seconds=timedelta(days=7).total_seconds(),
        note="We redrive these after the template service is fixed (OPS-412).",
    )


def _limit_payments(day: datetime) -> Iterator[Incident]:
    """Someone lowers the segment limit of a topic shortly before 14:00, and its consumers fall behind."""
    two_pm = day + timedelta(hours=14)
    _record_change("topic.policy", PAYMENTS, two_pm - timedelta(minutes=8), None, {"maxSegments": 1})
    _record_change("topic.policy", PAYMENTS, two_pm + timedelta(minutes=41), {"maxSegments": 1}, None)

    overload = problems.describe_overload(
        _find_resource(PAYMENTS),
        "MAX_SEGMENTS",
        segment_id=0,
        metric="msgRateIn",
        rate=13_400,
        limit=10_000,
        wait_ms=0,
        is_only_segment=False,
        has_classic_clients=False,
    )
    yield Incident(overload, two_pm - timedelta(minutes=3), 45)
    for name in ("billing-service", "fraud-check"):
        yield Incident(_lag(PAYMENTS, name, "slow_consumers", minutes=18), two_pm, 44)


def _list_other_incidents(midnight: datetime) -> Iterator[Incident]:
    deployment = midnight - timedelta(days=3, hours=-9)
    indexer = next(application for application in plan.APPLICATIONS if application.name == "search-indexer")
    for topic in (topic for topic in indexer.topics if "-prod/" in topic):
        yield Incident(_lag(topic, indexer.name, "no_consumers", minutes=95), deployment, 95)

    full = midnight - timedelta(days=5, hours=-16)
    _record_change("topic.quota", PRICES, full - timedelta(minutes=2), None, {"storageBytes": 10**9})
    _record_change("topic.quota", PRICES, full + timedelta(minutes=24), {"storageBytes": 10**9}, None)
    yield Incident(problems.describe_quota(_find_resource(PRICES), QuotaUsage("storage", 1, 1)), full, 25)

    block = problems.describe_block(
        _find_resource(INVOICES), transaction_id=str(uuid4()), messages=4_210, waiting_ms=540_000
    )
    yield Incident(block, midnight - timedelta(days=2, hours=-2), 9)

    flapping = _lag(PARCELS, "parcel-tracker", "slow_consumers", minutes=2)
    yield Incident(flapping, database_now() - timedelta(minutes=50), 22, occurrences=6)


def _lag(topic: str, subscription: str, cause: str, *, minutes: int) -> Finding:
    reason = "It has no consumers." if cause == "no_consumers" else "The backlog is not shrinking."
    summary = f"Subscription {subscription} is {minutes} minutes behind. {reason}"
    details = {"cause": cause, "lagMs": minutes * 60_000}
    return Finding(
        "lag", "warning", _find_resource(topic), summary, "Check its consumers.", details, subscription
    )


def _find_resource(topic: str) -> Resource:
    name = TopicName.resolve(topic)
    return Resource(name.tenant, name.namespace, name.name, topics.read(name).incarnation)


def _record_change(action: str, topic: str, at: datetime, before: Any, after: Any) -> None:
    AuditEvent.objects.create(
        at=at,
        actor="user:maria",
        action=action,
        target=TOPIC_SCHEME + topic,
        before=before,
        after=after,
        outcome="done",
    )
