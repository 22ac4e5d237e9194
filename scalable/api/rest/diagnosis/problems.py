"""The problems of the cluster and its topics, and the thresholds at which they start."""

from collections.abc import Sequence
from dataclasses import asdict
from typing import cast, get_args

from scalable.api.rest.common import TOPIC, FilterText, TimeMs, TopicSelectorQuery
from scalable.api.rest.router import Router
from scalable.api.rest.subscriptions import serialize_actions
from scalable.domain.access import Permission, Subject
from scalable.domain.diagnosis.problems import (
    KINDS,
    Problem,
    ProblemFilter,
    ProblemKind,
    Severity,
    split_words,
)
from scalable.domain.errors import TopicNotFound
from scalable.domain.names import SettingScope, TopicName
from scalable.metadata.subscriptions import SubscriptionPath
from scalable.services import losses
from scalable.services.diagnosis import reports, thresholds
from scalable.services.diagnosis.reports import Status
from scalable.services.quotas import to_json
from scalable.services.subscriptions.access import ActionJudge
from scalable.wire import rest

api = Router("Problems")

PROBLEMS = "admin/v2/scalable-problems"


class ProblemsQuery(TopicSelectorQuery):
    """`topic`, `namespace` and `search` select topics. Failed services are listed for every selection.

    Each word of `text` must be part of a problem's resource, subscription or title, ignoring case. `toMs`
    leaves out the problems whose present cause and severity began later.
    """

    kind: ProblemKind | None = None
    text: FilterText = ""
    silenced: bool | None = None
    to_ms: TimeMs | None = None


@api.get(PROBLEMS, Permission.AUTHENTICATED, needs_topics=False)
def get_diagnosis(query: ProblemsQuery, subject: Subject) -> rest.Diagnosis:
    """List failed services and the problems of the caller's topics, each with its fix."""
    diagnosis, totals = reports.get_diagnosis(
        subject=subject,
        selector=query.to_selector(),
        wanted=ProblemFilter(query.kind, split_words(query.text), query.silenced, query.to_ms),
        limit=query.fetch_limit,
        offset=query.offset,
    )

    counts = dict.fromkeys(KINDS, 0)
    for (kind, _severity), count in diagnosis.counts.items():
        counts[kind] += count

    return {
        "status": diagnosis.status,
        "stale": diagnosis.is_stale,
        "checkedAtMs": diagnosis.checked_at_ms,
        "counts": cast("dict[str, int]", counts),
        "problems": _serialize_with_refusals(diagnosis.problems[: query.limit], subject),
        "nextOffset": query.next_offset(diagnosis.problems),
        "total": totals.matches,
        "unsilencedGroups": {
            severity: totals.unsilenced_groups.get(severity, 0) for severity in get_args(Severity)
        },
    }


def _serialize_with_refusals(problems: Sequence[Problem], subject: Subject) -> list[rest.Problem]:
    """Say which fixes the caller cannot apply to a problem's subscription."""
    paths = [
        SubscriptionPath(problem.tenant, problem.namespace, problem.topic, problem.subscription or "")
        for problem in problems
    ]
    refused = ActionJudge(subject).list_refused_by_path({path for path in paths if path.subscription})

    serialized = [serialize_problem(problem) for problem in problems]
    for entry, path in zip(serialized, paths, strict=True):
        if path in refused:
            entry["refusedActions"] = serialize_actions(refused[path])["refusedActions"]
    return serialized


def serialize_problem(problem: Problem) -> rest.Problem:
    return cast("rest.Problem", problem.to_json())


def serialize_status(status: Status) -> rest.Diagnosed:
    return {"status": status.name, "problem": serialize_problem(status.problem) if status.problem else None}


@api.post(
    f"{TOPIC}/acknowledgeLoss",
    Permission.ADMIN,
    errors=[TopicNotFound],
    audit="topic.acknowledge_loss",
    attached=True,
)
def acknowledge_loss(topic: TopicName) -> None:
    """End the problem about the messages that a database failover or a restore has lost."""
    losses.acknowledge(name=topic)


@api.get(f"{TOPIC}/thresholds", Permission.LOOKUP, errors=[TopicNotFound], namespace_too=True, attached=True)
def get_thresholds(scope: SettingScope) -> rest.ThresholdSettings:
    """Get the problem thresholds of a topic."""
    overrides, inherited, effective = thresholds.get_thresholds(scope=scope)
    return {
        "thresholds": cast("rest.Thresholds", to_json(overrides)),
        "inherited": cast("rest.Thresholds", to_json(inherited)),
        "effective": cast("rest.Thresholds", to_json(asdict(effective))),
    }
