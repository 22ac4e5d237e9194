"""Manage the silences that keep webhooks from reporting problems."""

from typing import Annotated

from msgspec import Meta

from scalable.api.core.parsing import Body
from scalable.api.rest.common import FilterText, PageQuery
from scalable.api.rest.diagnosis.problems import PROBLEMS
from scalable.api.rest.router import Router
from scalable.domain.access import Permission, Subject
from scalable.domain.diagnosis.problems import ProblemKind, Severity
from scalable.domain.diagnosis.silences import (
    CLUSTER,
    MAX_NOTE_CHARACTERS,
    MAX_RESOURCES_PER_REQUEST,
    MAX_SECONDS,
    Matcher,
    Silence,
    format_resource,
    parse_resource,
)
from scalable.domain.errors import (
    Forbidden,
    NamespaceNotFound,
    SilenceNotFound,
    TenantNotFound,
    TooManySilences,
    TopicNotFound,
)
from scalable.services.diagnosis import silences
from scalable.wire import rest

api = Router("Problems", needs_topics=False)

SILENCES = f"{PROBLEMS}/silences"
MAX_ID_DIGITS = 18


class SilencesQuery(PageQuery):
    """`resource` is a tenant, namespace or topic. It selects the silences in it and around it."""

    resource: FilterText = ""


@api.get(SILENCES, Permission.AUTHENTICATED)
def list_silences(query: SilencesQuery, subject: Subject) -> rest.SilencePage:
    """List the silences whose whole resource the caller can look up."""
    records = silences.list_silences(
        subject=subject,
        around=parse_resource(query.resource or CLUSTER),
        limit=query.fetch_limit,
        offset=query.offset,
    )
    return {"silences": query.page(records, _serialize_silence), "nextOffset": query.next_offset(records)}


class SilencesBody(Body):
    """Each of `resources` is a tenant, namespace or topic, and needs the admin permission.

    The resource `/` has the cluster's own problems, and needs a superuser. A null `subscription`, `cause` or
    `severity` matches all. A silence replaces only the caller's own shorter ones with the same conditions.
    """

    resources: Annotated[list[FilterText], Meta(min_length=1, max_length=MAX_RESOURCES_PER_REQUEST)]
    kind: ProblemKind
    seconds: Annotated[float, Meta(ge=1, le=MAX_SECONDS)]
    note: Annotated[str, Meta(min_length=1, max_length=MAX_NOTE_CHARACTERS, pattern=r"^[^\x00]*$")]
    subscription: FilterText | None = None
    cause: Annotated[str, Meta(pattern=r"^[A-Za-z_]{1,64}(?!\n)$")] | None = None
    severity: Severity | None = None


@api.post(
    SILENCES,
    Permission.AUTHENTICATED,
    errors=[Forbidden, TenantNotFound, NamespaceNotFound, TopicNotFound, TooManySilences],
    audit="silence.create",
)
def create_silences(body: SilencesBody, subject: Subject) -> rest.SilenceList:
    """Silence the matching problems of some resources for up to 30 days."""
    created = silences.create_silences(
        subject=subject,
        scopes=[parse_resource(resource) for resource in body.resources],
        matcher=Matcher(body.kind, body.subscription, body.cause, body.severity),
        seconds=body.seconds,
        note=body.note,
    )

    bodies = []
    for silence, warning in created:
        serialized = _serialize_silence(silence)
        if warning:
            serialized["warning"] = warning
        bodies.append(serialized)
    return {"silences": bodies}


@api.delete(
    f"{SILENCES}/<str:silence_id>",
    Permission.AUTHENTICATED,
    errors=[Forbidden, SilenceNotFound],
    audit="silence.end",
)
def end_silence(silence_id: str, subject: Subject) -> None:
    """End a silence, with the permission that creating it needs."""
    if not (silence_id.isascii() and silence_id.isdigit() and len(silence_id) <= MAX_ID_DIGITS):
        raise SilenceNotFound(silence=silence_id[:100])
    silences.end_silence(subject=subject, silence_id=int(silence_id))


def _serialize_silence(silence: Silence) -> rest.Silence:
    return {
        "id": silence.silence_id,
        "resource": format_resource(silence.scope),
        "kind": silence.matcher.kind,
        "subscription": silence.matcher.subscription,
        "cause": silence.matcher.cause,
        "severity": silence.matcher.severity,
        "note": silence.note,
        "createdBy": silence.created_by,
        "createdAtMs": silence.created_at_ms,
        "endsAtMs": silence.ends_at_ms,
    }
