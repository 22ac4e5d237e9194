"""Pause and resume the writes to a topic."""

from typing import Annotated

from msgspec import Meta

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.common import TOPIC, FilterText, PreviewQuery, TimeMs
from scalable.api.rest.router import Router
from scalable.domain.access import EVERY_ROLE, Permission, Subject
from scalable.domain.capabilities import Capability
from scalable.domain.errors import NamespaceProtected, TopicNotFound
from scalable.domain.names import TopicName
from scalable.domain.pause_requests import OverlapCode, warn_of_pause, warn_of_resume
from scalable.domain.write_pauses import (
    MAX_REASON_LENGTH,
    MAX_ROLES,
    WriteWarningCode,
    describe_writers,
    find_warnings,
)
from scalable.services import write_pauses
from scalable.wire import rest

api = Router("Topics")

Roles = Annotated[list[FilterText], Meta(min_length=1, max_length=MAX_ROLES)]


@api.get(f"{TOPIC}/writePauses", Permission.LOOKUP, errors=[TopicNotFound], needs=Capability.PAUSE_WRITES)
def list_write_pauses(topic: TopicName) -> rest.WritePauseList:
    """List the pauses of a topic's writes."""
    return {
        "pauses": [
            {
                "role": pause.role,
                "sinceMs": pause.since_ms,
                "untilMs": pause.until_ms,
                "by": pause.actor,
                "reason": pause.reason,
            }
            for pause in write_pauses.list_pauses(name=topic)
        ]
    }


class PauseWritesQuery(Query):
    """A pause that lasts at least as long stays, with its author and reason, unless `keepLonger` is false."""

    keep_longer: bool = True
    preview: bool = False


class PauseWritesBody(Body):
    """Without `roles`, the pause applies to everybody. Without `untilMs`, it lasts until it is resumed.

    Producers see the `reason` in their error. Null keeps the caller's own earlier reason.
    """

    roles: Roles | None = None
    until_ms: TimeMs | None = None
    reason: Annotated[str, Meta(max_length=MAX_REASON_LENGTH, pattern=r"^[^\x00-\x1f]*(?!\n)$")] | None = None


@api.post(
    f"{TOPIC}/pauseWrites",
    Permission.ADMIN,
    errors=[TopicNotFound, NamespaceProtected],
    audit="topic.pause_writes",
    needs=Capability.PAUSE_WRITES,
)
def pause_writes(
    topic: TopicName, query: PauseWritesQuery, body: PauseWritesBody, subject: Subject
) -> rest.WritePausePreview | None:
    """Refuse the new messages of everybody or of some roles, or extend their pause."""
    roles = body.roles or [EVERY_ROLE]
    if query.preview:
        plan = write_pauses.plan_pause(name=topic, roles=roles, until_ms=body.until_ms)
        warnings: list[tuple[WriteWarningCode, str]] = []
        for role, requests in write_pauses.list_requests(name=topic, roles=roles).items():
            warnings += warn_of_pause(
                requests,
                paused=f"{describe_writers(role)} are",
                actor=subject.role,
                until_ms=body.until_ms,
                keep_longer=query.keep_longer,
            )
        warnings += find_warnings(plan)

        return {
            "warnings": [{"code": code, "message": message} for code, message in warnings],
            "writers": list(plan.writers),
        }

    write_pauses.pause(
        name=topic,
        roles=roles,
        until_ms=body.until_ms,
        reason=body.reason,
        subject=subject,
        keep_longer=query.keep_longer,
    )
    return None


class ResumeWritesBody(Body):
    """Without `roles`, all pauses end. The role `*` ends only the pause of everybody."""

    roles: Roles | None = None


@api.post(
    f"{TOPIC}/resumeWrites",
    Permission.ADMIN,
    errors=[TopicNotFound],
    audit="topic.resume_writes",
    needs=Capability.PAUSE_WRITES,
)
def resume_writes(
    topic: TopicName, query: PreviewQuery, body: ResumeWritesBody, subject: Subject
) -> rest.ResumePreview | None:
    """End pauses of a topic's writes, whoever has made them."""
    if query.preview:
        warnings: list[tuple[OverlapCode, str]] = []
        for role, requests in write_pauses.list_requests(name=topic, roles=body.roles).items():
            warnings += warn_of_resume(requests, paused=f"{describe_writers(role)} are", actor=subject.role)
        return {"warnings": [{"code": code, "message": message} for code, message in warnings]}

    write_pauses.resume(name=topic, roles=body.roles)
    return None
