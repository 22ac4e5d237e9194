"""Create, list and end silences.

Each stored problem has the end of its silences. A change here updates that at once, and so does every run.
"""

from collections.abc import Collection, Sequence
from dataclasses import asdict, replace
from typing import Any

from django.db import transaction

from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.diagnosis.problems import CLUSTER_ONLY_KINDS, Problem, ProblemKind
from scalable.domain.diagnosis.silences import (
    MAX_PER_RESOURCE,
    Matcher,
    Silence,
    Silences,
    format_resource,
    warn_of_longer,
)
from scalable.domain.errors import InvalidParameter, SilenceNotFound, TooManySilences
from scalable.domain.names import TOPIC_SCHEME, validate_part
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.diagnosis import problems as problem_metadata
from scalable.metadata.diagnosis import silences as silence_metadata
from scalable.services import audit
from scalable.services.access import authorization


def create_silences(
    *, subject: Subject, scopes: Sequence[Scope], matcher: Matcher, seconds: float, note: str
) -> list[tuple[Silence, str | None]]:
    """Create a silence in each scope, or none at all. Return each with any warning about a longer one.

    A silence replaces only the subject's own shorter ones with the same matcher. So whoever ends a new
    silence again leaves those of colleagues in effect.

    Raises Forbidden, InvalidName, InvalidParameter, TenantNotFound, NamespaceNotFound, TopicNotFound or
    TooManySilences.
    """
    for scope in scopes:
        _require_admin(subject, scope)
    _validate(scopes, matcher, note)
    resource_ids = {scope: silence_metadata.find_resource_id(scope) for scope in scopes}

    with transaction.atomic():
        problem_metadata.lock()
        now_ms = milliseconds(database_now())
        ends_at_ms = now_ms + round(seconds * 1000)

        created = []
        for scope, resource_id in resource_ids.items():
            existing = silence_metadata.list_of_resource(scope, resource_id, now_ms=now_ms)
            _make_room(scope, existing, matcher, actor=subject.role, ends_at_ms=ends_at_ms)
            silence = silence_metadata.insert(
                scope,
                resource_id,
                matcher,
                note=note.strip(),
                created_by=subject.role,
                created_at_ms=now_ms,
                ends_at_ms=ends_at_ms,
            )
            created.append((silence, warn_of_longer(silence, existing)))

        _update_problems(matcher.kind, scopes, now_ms)
        for silence, _ in created:
            audit.record("silence.create", _target(silence.scope), after=_describe(silence))

    return [(_conceal_creator(silence, subject), warning) for silence, warning in created]


def _validate(scopes: Sequence[Scope], matcher: Matcher, note: str) -> None:
    """Refuse a silence that could match nothing, because its creator would rely on it."""
    if not note.strip():
        raise InvalidParameter(parameter="note", value=note, problem="it must say why")
    if matcher.subscription is not None:
        validate_part(matcher.subscription, "subscription")

    for scope in scopes:
        resource = format_resource(scope)
        if scope.tenant and matcher.kind in CLUSTER_ONLY_KINDS:
            problem = f"{matcher.kind}s belong to the cluster, which is /"
            raise InvalidParameter(parameter="resources", value=resource, problem=problem)
        if not scope.tenant and matcher.kind not in {*CLUSTER_ONLY_KINDS, "capacity"}:
            problem = "the cluster has no problems of this kind, so name a tenant, namespace or topic"
            raise InvalidParameter(parameter="resources", value=resource, problem=problem)


def _make_room(
    scope: Scope, existing: Collection[Silence], matcher: Matcher, *, actor: str, ends_at_ms: int
) -> None:
    own = [silence for silence in existing if silence.matcher == matcher and silence.created_by == actor]
    replaced = [silence for silence in own if silence.ends_at_ms <= ends_at_ms]
    for silence in replaced:
        silence_metadata.delete(silence.silence_id)

    if len(existing) - len(replaced) >= MAX_PER_RESOURCE:
        raise TooManySilences(resource=format_resource(scope), limit=MAX_PER_RESOURCE)


@transaction.atomic
def end_silence(*, subject: Subject, silence_id: int) -> None:
    """End a silence now. Raises SilenceNotFound or Forbidden."""
    now_ms = milliseconds(database_now())
    silence = silence_metadata.find(silence_id, now_ms=now_ms)
    if silence is None or not _may_see(subject, silence.scope):
        raise SilenceNotFound(silence=str(silence_id))
    _require_admin(subject, silence.scope)

    problem_metadata.lock()
    silence_metadata.delete(silence_id)
    _update_problems(silence.matcher.kind, [silence.scope], now_ms)
    audit.record("silence.end", _target(silence.scope), before=_describe(silence))


def list_silences(*, subject: Subject, around: Scope, limit: int, offset: int) -> list[Silence]:
    """Return the silences in effect that overlap a scope, newest first.

    A note can mention anything that its silence covers, so the subject must see all of that.
    """
    visible = silence_metadata.list_visible(
        authorization.visible_scopes(subject=subject),
        with_cluster=subject.superuser,
        around=around,
        now_ms=milliseconds(database_now()),
        limit=limit,
        offset=offset,
    )
    return [_conceal_creator(silence, subject) for silence in visible]


def delete_ended() -> None:
    silence_metadata.delete_ended(now_ms=milliseconds(database_now()))


def read_covering(problems: Collection[Problem], *, now_ms: int) -> Silences:
    """Return the silences that may cover these problems."""
    incarnations = {problem.incarnation for problem in problems if problem.incarnation is not None}
    return Silences(silence_metadata.list_covering(incarnations, now_ms=now_ms) if problems else ())


def _update_problems(kind: ProblemKind, scopes: Collection[Scope], now_ms: int) -> None:
    rows = problem_metadata.read_stored([kind], tenants={scope.tenant for scope in scopes})
    silences = read_covering([row.problem for row in rows], now_ms=now_ms)

    changed = []
    for row in rows:
        problem = silences.apply(row.problem)
        if problem != row.problem:
            changed.append(row._replace(problem=problem))
    problem_metadata.write(changed)


def _may_see(subject: Subject, scope: Scope) -> bool:
    permission = Permission.LOOKUP if scope.tenant else Permission.SUPERUSER
    return authorization.has_permission(subject=subject, permission=permission, scope=scope)


def _require_admin(subject: Subject, scope: Scope) -> None:
    permission = Permission.ADMIN if scope.tenant else Permission.SUPERUSER
    authorization.require(subject=subject, permission=permission, scope=scope)


def _conceal_creator(silence: Silence, subject: Subject) -> Silence:
    """Only superusers can read who made a change."""
    return silence if subject.superuser else replace(silence, created_by=None)


def _target(scope: Scope) -> str:
    return (TOPIC_SCHEME if scope.topic else "") + format_resource(scope)


def _describe(silence: Silence) -> dict[str, Any]:
    matcher = asdict(silence.matcher)
    return {"id": silence.silence_id, **matcher, "note": silence.note, "endsAtMs": silence.ends_at_ms}
