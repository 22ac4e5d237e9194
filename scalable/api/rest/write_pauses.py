"""Pause and resume the writes to a topic."""

from typing import Annotated

from msgspec import Meta

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.common import TOPIC, FilterText, TimeMs
from scalable.api.rest.router import Router
from scalable.domain.access import EVERY_ROLE, Permission, Subject
from scalable.domain.capabilities import Capability
from scalable.domain.errors import NamespaceProtected, TopicNotFound
from scalable.domain.names import TopicName
from scalable.domain.write_pauses import MAX_REASON_LENGTH, MAX_ROLES, find_warnings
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
    preview: bool = False


class PauseWritesBody(Body):
    """Without `roles`, the pause applies to everybody. Without `untilMs`, it lasts until it is resumed.

    Producers see the `reason` in their error. Null keeps the reason of an existing pause.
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
    """Refuse the new messages of everybody or of some roles, or replace the end of their pause."""
    roles = body.roles or [EVERY_ROLE]
    if query.preview:
        plan = write_pauses.plan_pause(name=topic, roles=roles, until_ms=body.until_ms)
        return {
            "warnings": [{"code": code, "message": message} for code, message in find_warnings(plan)],
            "writers": list(plan.writers),
        }

    write_pauses.pause(name=topic, roles=roles, until_ms=body.until_ms, reason=body.reason, subject=subject)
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
def resume_writes(topic: TopicName, body: ResumeWritesBody) -> None:
    """End pauses of a topic's writes."""
    write_pauses.resume(name=topic, roles=body.roles)
