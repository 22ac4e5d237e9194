"""The problems that have ended, and the changes that may explain them."""

from typing import Annotated, cast

from msgspec import Meta

from scalable.api.core.parsing import Query
from scalable.api.rest.common import FilterText, NamespaceText, PageSize, TimeMs, TopicSelectorQuery
from scalable.api.rest.diagnosis.problems import PROBLEMS
from scalable.api.rest.router import Router
from scalable.domain.access import Permission, Subject
from scalable.domain.configuration.descriptions import Change
from scalable.domain.diagnosis.history import RETENTION_MS, EndedProblem
from scalable.domain.diagnosis.problems import KINDS, ProblemKind, split_words
from scalable.domain.stats import TimeRange
from scalable.services.diagnosis import history
from scalable.wire import rest

api = Router("Problems", needs_topics=False)

WindowSeconds = Annotated[int, Meta(ge=1, le=RETENTION_MS // 1000)]


class EndedProblemsQuery(TopicSelectorQuery):
    """The time range lasts `windowSeconds` and ends at `toMs`, or else now.

    `topic`, `namespace` and `search` select topics. The problems of services need the metrics permission.
    Each word of `text` must be part of a problem's resource, subscription or title, ignoring case.
    """

    window_seconds: WindowSeconds = 3_600
    to_ms: TimeMs | None = None
    kind: ProblemKind | None = None
    subscription: FilterText = ""
    text: FilterText = ""


@api.get(f"{PROBLEMS}/history", Permission.AUTHENTICATED)
def list_ended_problems(query: EndedProblemsQuery, subject: Subject) -> rest.EndedProblemPage:
    """List the ended problems of the caller's topics that overlap a time range."""
    problems, total = history.list_ended_problems(
        subject=subject,
        selector=query.to_selector(),
        window=TimeRange(query.window_seconds * 1000, query.to_ms),
        kind=query.kind,
        subscription=query.subscription,
        words=split_words(query.text),
        limit=query.fetch_limit,
        offset=query.offset,
    )
    return {
        "problems": query.page(problems, _serialize_ended),
        "nextOffset": query.next_offset(problems),
        "total": total,
    }


def _serialize_ended(ended: EndedProblem) -> rest.EndedProblem:
    period = {"endedAtMs": ended.ended_at_ms, "occurrences": ended.occurrences}
    return cast("rest.EndedProblem", ended.problem.to_json() | period)


class ChangesQuery(Query):
    """The time range lasts `windowSeconds` and ends at `toMs`, or else now.

    `topic` takes precedence over `namespace`. `search` matches part of a topic's name or full name.
    The newest `maxPerKind` changes of each kind are returned.
    """

    topic: FilterText = ""
    namespace: NamespaceText = ""
    search: NamespaceText = ""
    window_seconds: WindowSeconds = 3_600
    to_ms: TimeMs | None = None
    max_per_kind: PageSize = 100


@api.get(f"{PROBLEMS}/changes", Permission.AUTHENTICATED)
def list_changes(query: ChangesQuery, subject: Subject) -> rest.Changes:
    """List the changes of the layouts and settings of the caller's topics in a time range."""
    selection = TopicSelectorQuery(topic=query.topic, namespace=query.namespace, search=query.search)
    changes = history.list_changes(
        subject=subject,
        selector=selection.to_selector(),
        window=TimeRange(query.window_seconds * 1000, query.to_ms),
        limit=query.max_per_kind,
    )
    return {
        "changes": [_serialize_change(change) for change in changes.items],
        "truncated": changes.is_truncated,
    }


def _serialize_change(change: Change) -> rest.Change:
    return {
        "atMs": change.at_ms,
        "kind": change.kind,
        "action": change.action,
        "resource": change.resource,
        "subscription": change.subscription,
        "text": change.text,
        "actor": change.actor,
        "mayCause": [kind for kind in KINDS if kind in change.may_cause],
    }
