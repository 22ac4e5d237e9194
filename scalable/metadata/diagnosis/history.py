"""Queries for the problems that have ended."""

from collections.abc import Sequence
from dataclasses import fields
from typing import Any, NamedTuple

from django.db.models import Exists, OuterRef, Q, QuerySet

from scalable.db import prepared
from scalable.db.rows import update_rows
from scalable.domain.diagnosis.history import EndedProblem
from scalable.domain.diagnosis.problems import SUBSCRIPTION_SUBJECT, Problem, ProblemKind
from scalable.metadata.clock import Milliseconds
from scalable.metadata.diagnosis import search
from scalable.metadata.diagnosis.problems import IS_KNOWN, ROWS_PER_STATEMENT, Audience, affects
from scalable.models import EndedProblem as EndedRow
from scalable.models import Namespace, Tenant

_COLUMNS = tuple(field.name for field in fields(Problem) if field.name != "changed_at_ms")

# Every tenant keeps its newest entry, then its second newest, and so on. So a tenant with very many problems
# pushes out only its own.
_DELETE_EXCESS = """
DELETE FROM scalable_endedproblem WHERE id IN (
    SELECT id FROM scalable_endedproblem
     ORDER BY row_number() OVER (PARTITION BY tenant ORDER BY ended_at_ms DESC), ended_at_ms DESC OFFSET %s
)
"""


class HistoryFilter(NamedTuple):
    """Selects the entries that overlap a time range."""

    from_ms: int
    to_ms: int
    kind: ProblemKind | None = None
    subscription: str = ""
    words: tuple[str, ...] = ()


def write(entries: Sequence[EndedProblem]) -> None:
    """Insert or extend entries."""
    rows = [
        EndedRow(
            pk=entry.entry_id,
            ended_at_ms=entry.ended_at_ms,
            occurrences=entry.occurrences,
            **{name: getattr(entry.problem, name) for name in _COLUMNS},
        )
        for entry in entries
    ]

    changing_columns = [
        "problem_id",
        "summary",
        "fix",
        "details",
        "silenced_until_ms",
        "owner",
        "runbook",
        "ended_at_ms",
        "occurrences",
    ]
    update_rows([row for row in rows if row.pk], changing_columns)
    EndedRow.objects.bulk_create([row for row in rows if not row.pk], batch_size=ROWS_PER_STATEMENT)


def read_ended_between(from_ms: int, to_ms: int) -> list[EndedProblem]:
    return _to_entries(EndedRow.objects.filter(ended_at_ms__range=(from_ms, to_ms)).order_by("ended_at_ms"))


def list_ended(
    audience: Audience, wanted: HistoryFilter, *, with_services: bool, limit: int, offset: int
) -> list[EndedProblem]:
    """Return a page of the entries that affect the audience. The one that ended last comes first."""
    rows = _select(audience, wanted, with_services=with_services)
    return _to_entries(rows.order_by("-ended_at_ms", "-pk")[offset : offset + limit])


def count_ended(audience: Audience, wanted: HistoryFilter, *, with_services: bool) -> int:
    return _select(audience, wanted, with_services=with_services).count()


def _select(audience: Audience, wanted: HistoryFilter, *, with_services: bool) -> QuerySet[EndedRow]:
    is_visible = IS_KNOWN & affects(audience) & _is_of_present_resource()
    if with_services:
        is_visible |= Q(kind="service")

    rows = EndedRow.objects.filter(
        is_visible, ended_at_ms__gte=wanted.from_ms, started_at_ms__lte=wanted.to_ms
    )
    if wanted.kind:
        rows = rows.filter(kind=wanted.kind)
    if name := wanted.subscription:
        is_replication = Q(kind="replication", subject=SUBSCRIPTION_SUBJECT + name)
        rows = rows.filter(Q(kind="lag", subject=name) | is_replication)
    return rows.filter(search.has_words(wanted.words))


def _is_of_present_resource() -> Q:
    """Exclude the entries of an earlier tenant or namespace of the same name.

    Such an entry is older than the present tenant or namespace. A topic's entry has its incarnation instead.
    """
    created = {"created_at_ms": Milliseconds("created_at")}
    was_there = Q(created_at_ms__lte=OuterRef("started_at_ms"))
    tenants = Tenant.objects.alias(**created).filter(was_there, name=OuterRef("tenant"))
    namespaces = Namespace.objects.alias(**created).filter(
        was_there, tenant=OuterRef("tenant"), name=OuterRef("namespace")
    )

    is_of_present_scope = Q(Exists(tenants), namespace="") | Q(Exists(namespaces))
    return Q(incarnation__isnull=False) | Q(tenant="") | is_of_present_scope


def delete_old(*, before_ms: int, keep: int) -> None:
    """Delete the entries that ended before a time, and all but `keep` of the others."""
    EndedRow.objects.filter(ended_at_ms__lt=before_ms).delete()
    if EndedRow.objects.count() > keep:
        prepared.run(_DELETE_EXCESS, [keep], prepare=False)


def _to_entries(rows: QuerySet[EndedRow]) -> list[EndedProblem]:
    values: Any = rows.values_list("ended_at_ms", "occurrences", "pk", *_COLUMNS)

    entries = []
    for ended_at_ms, occurrences, entry_id, *columns in values:
        problem = Problem(**dict(zip(_COLUMNS, columns, strict=True)))
        entries.append(EndedProblem(problem, ended_at_ms, occurrences, entry_id))
    return entries
