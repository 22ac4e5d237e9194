"""Give Spark the topics' policies, and show each caller the advice that still applies to its topics."""

from collections.abc import Sequence
from datetime import UTC, date, datetime, time, timedelta
from math import isfinite
from typing import NamedTuple

from django.conf import settings
from msgspec import structs

from scalable.domain.access import Subject
from scalable.domain.autoscale.policy import AutoScalePolicy
from scalable.domain.jobs import MAX_UTC_OFFSET
from scalable.domain.load import ThresholdPeriod
from scalable.domain.reports.advice import (
    Advice,
    ExportedTopic,
    PolicyExport,
    PolicyGroup,
    Reason,
    Verdict,
    identify_policy,
)
from scalable.metadata import attached
from scalable.metadata.access import TopicSelector
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.reports import advice, daily
from scalable.metadata.reports.advice import ListedTopic, Overrides
from scalable.metadata.reports.daily import ReportRecord
from scalable.services.access import authorization
from scalable.services.policies import MALFORMED_POLICY_ERRORS, resolve_auto_scale_policy
from scalable.services.policy_history import read_all_policy_periods, to_thresholds
from scalable.services.reports.daily import list_search_times, may_see_keys
from scalable.services.reports.keys import KeySearch, is_digest

MAX_LISTED_TOPICS = 100


class Verdicts(NamedTuple):
    """Topic names with their advice, and with the reason why they have none.

    The verdicts on the `outdated` topics were about a policy that has changed since.
    """

    advice: list[tuple[str, Advice]]
    reasons: list[tuple[str, Reason]]
    outdated: list[str]


def export_policies(day: date) -> PolicyExport:
    """Return what the report of a day needs to know about the topics."""
    topics = advice.list_topics()

    by_policy: dict[AutoScalePolicy, list[ExportedTopic]] = {}
    for topic in topics:
        policy = _resolve(Overrides(topic.auto_scale_policy, topic.namespace_policy))
        if policy and all(map(isfinite, policy.split_thresholds.values())):
            exported = ExportedTopic(
                topic=str(topic.name),
                incarnation=topic.incarnation,
                segments=topic.segments,
                created_at_ms=topic.created_at_ms,
            )
            by_policy.setdefault(policy, []).append(exported)

    return PolicyExport(
        groups=tuple(PolicyGroup(policy.to_json(), members) for policy, members in by_policy.items()),
        gap_days=tuple(daily.list_gaps()),
        nodes=max(1, advice.count_nodes()),
        change_threshold=settings.SCALABLE_LOAD_CHANGE_THRESHOLD,
        past_thresholds=_read_past_thresholds(topics, day),
    )


def _read_past_thresholds(topics: Sequence[ListedTopic], day: date) -> dict[int, list[ThresholdPeriod]]:
    # The history's day may have been recorded in another time zone than the present one.
    midnight = datetime.combine(day, time(), UTC)
    from_ms = milliseconds(midnight - MAX_UTC_OFFSET)
    to_ms = milliseconds(midnight + timedelta(days=1) + MAX_UTC_OFFSET)

    scaled_by_pulsar = attached.read_pulsar_policies()  # Pulsar keeps no history of its policy.
    own_topics = (topic for topic in topics if topic.incarnation not in scaled_by_pulsar)
    policies = read_all_policy_periods(
        own_topics, from_ms=from_ms, to_ms=to_ms, now_ms=milliseconds(database_now())
    )

    thresholds = {incarnation: to_thresholds(periods) for incarnation, periods in policies.items()}
    # JSON has no infinity.
    return {
        incarnation: periods
        for incarnation, periods in thresholds.items()
        if all(isfinite(value) for period in periods for value in period.thresholds)
    }


def list_verdicts(*, subject: Subject, selector: TopicSelector, report: ReportRecord) -> Verdicts:
    """Return the verdicts on the topics that the caller may look up."""
    verdicts = Verdicts([], [], [])
    search = KeySearch()
    topics = selector.select(authorization.visible_scopes(subject=subject))
    for has_advice in (True, False):
        stored = advice.list_verdicts(topics, report.day, has_advice=has_advice, limit=MAX_LISTED_TOPICS)
        for verdict, overrides in stored:
            if not _still_applies(verdict, overrides):
                verdicts.outdated.append(verdict.topic)
            elif verdict.advice:
                visible = _hide_key(verdict.advice, verdict.topic, subject)
                verdicts.advice.append(
                    (verdict.topic, _name_key(visible, verdict.incarnation, report, search))
                )
            elif verdict.reason:
                verdicts.reasons.append((verdict.topic, verdict.reason))
    return verdicts


def _still_applies(verdict: Verdict, overrides: Overrides) -> bool:
    policy = _resolve(overrides)
    return policy is not None and identify_policy(policy) == verdict.policy_id


def _hide_key(topic_advice: Advice, topic: str, subject: Subject) -> Advice:
    is_visible = topic_advice.key is None or may_see_keys(subject, topic)
    return topic_advice if is_visible else structs.replace(topic_advice, key=None)


def _name_key(topic_advice: Advice, incarnation: int, report: ReportRecord, search: KeySearch) -> Advice:
    digest = topic_advice.key
    if digest is None or not is_digest(digest):
        return topic_advice

    times_ms = list_search_times(daily.find_topic_day(incarnation, report.day), report)
    return structs.replace(topic_advice, key=search.find(incarnation, [digest], times_ms).get(digest))


def _resolve(overrides: Overrides) -> AutoScalePolicy | None:
    try:
        return resolve_auto_scale_policy(overrides.topic, overrides.namespace).policy
    except MALFORMED_POLICY_ERRORS:  # The autoscaler reports it. The other topics still get their report.
        return None
