"""Queries for silences. Take the lock of the problems before you change one."""

from collections.abc import Collection
from dataclasses import asdict
from typing import cast

from django.db.models import Exists, OuterRef, Q, QuerySet, Value
from django.db.models.functions import Concat

from scalable.domain.access import Scope
from scalable.domain.diagnosis.problems import ProblemKind, Severity
from scalable.domain.diagnosis.silences import Matcher, Silence, format_resource
from scalable.domain.errors import NamespaceNotFound, TenantNotFound, TopicNotFound
from scalable.domain.names import TopicName
from scalable.models import Namespace, Tenant, Topic
from scalable.models import Silence as SilenceRow


def find_resource_id(scope: Scope) -> int | None:
    """Return None for the cluster. Raises TopicNotFound, NamespaceNotFound or TenantNotFound."""
    if scope.topic:
        topics = Topic.objects.filter(namespace__tenant=scope.tenant, namespace__name=scope.namespace)
        for key in topics.filter(name=scope.topic).values_list("pk", flat=True):
            return key
        raise TopicNotFound(topic=str(TopicName(scope.tenant, scope.namespace, scope.topic)))

    if scope.namespace:
        namespaces = Namespace.objects.filter(tenant=scope.tenant, name=scope.namespace)
        for key in namespaces.values_list("pk", flat=True):
            return key
        raise NamespaceNotFound(namespace=format_resource(scope))

    if scope.tenant:
        for key in Tenant.objects.filter(name=scope.tenant).values_list("pk", flat=True):
            return key
        raise TenantNotFound(tenant=scope.tenant)

    return None


def insert(
    scope: Scope,
    resource_id: int | None,
    matcher: Matcher,
    *,
    note: str,
    created_by: str,
    created_at_ms: int,
    ends_at_ms: int,
) -> Silence:
    row = SilenceRow.objects.create(
        **asdict(scope),
        **asdict(matcher),
        resource_id=resource_id,
        note=note,
        created_by=created_by,
        created_at_ms=created_at_ms,
        ends_at_ms=ends_at_ms,
    )
    return _to_silence(row)


def delete(silence_id: int) -> None:
    SilenceRow.objects.filter(pk=silence_id).delete()


def delete_ended(*, now_ms: int) -> None:
    SilenceRow.objects.filter(ends_at_ms__lte=now_ms).delete()


def find(silence_id: int, *, now_ms: int) -> Silence | None:
    row = _in_effect(now_ms).filter(pk=silence_id).first()
    return None if row is None else _to_silence(row)


def list_of_resource(scope: Scope, resource_id: int | None, *, now_ms: int) -> list[Silence]:
    rows = _in_effect(now_ms).filter(**asdict(scope), resource_id=resource_id)
    return [_to_silence(row) for row in rows]


def list_covering(incarnations: Collection[int], *, now_ms: int) -> list[Silence]:
    """Return the silences of these topics, and those of all namespaces and tenants and of the cluster."""
    rows = _in_effect(now_ms).filter(Q(topic="") | Q(resource_id__in=incarnations))
    return [_to_silence(row) for row in rows]


def list_visible(
    scopes: Collection[Scope] | None,
    *,
    with_cluster: bool,
    around: Scope,
    now_ms: int,
    limit: int,
    offset: int,
) -> list[Silence]:
    """Return a page of the silences that lie in one of `scopes` and overlap `around`, newest first."""
    rows = _in_effect(now_ms) if with_cluster else _in_effect(now_ms).exclude(tenant="")

    if scopes is not None:
        paths = [format_resource(scope) for scope in scopes]
        rows = rows.alias(
            namespace_path=Concat("tenant", Value("/"), "namespace"),
            topic_path=Concat("tenant", Value("/"), "namespace", Value("/"), "topic"),
        )
        rows = rows.filter(Q(tenant__in=paths) | Q(namespace_path__in=paths) | Q(topic_path__in=paths))

    for column, name in asdict(around).items():
        if name:
            rows = rows.filter(**{f"{column}__in": [name, ""]})

    return [_to_silence(row) for row in rows.order_by("-pk")[offset : offset + limit]]


def _in_effect(now_ms: int) -> QuerySet[SilenceRow]:
    is_resource = Q(pk=OuterRef("resource_id"))
    has_resource = (
        Q(~Q(topic=""), Exists(Topic.objects.filter(is_resource)))
        | Q(~Q(namespace=""), Exists(Namespace.objects.filter(is_resource)), topic="")
        | Q(Exists(Tenant.objects.filter(is_resource)), namespace="")
        | Q(tenant="")
    )
    return SilenceRow.objects.filter(has_resource, ends_at_ms__gt=now_ms)


def _to_silence(row: SilenceRow) -> Silence:
    kind = cast("ProblemKind", row.kind)
    severity = cast("Severity | None", row.severity)
    return Silence(
        silence_id=row.pk,
        scope=Scope(row.tenant, row.namespace, row.topic),
        resource_id=row.resource_id,
        matcher=Matcher(kind, row.subscription, row.cause, severity),
        note=row.note,
        created_by=row.created_by,
        created_at_ms=row.created_at_ms,
        ends_at_ms=row.ends_at_ms,
    )
