"""Request and response types for the audit log."""

from typing import Annotated, Any

from msgspec import Meta
from msgspec.structs import fields

from scalable.api.core.parsing import Body
from scalable.api.rest.schemas.common import Identifier, Page, PageQuery, TimeMs
from scalable.metadata.audit import AuditFilter, AuditRecord

FilterText = Annotated[str, Meta(max_length=1024, pattern=r"^[^\x00]*$")]
"""A filter value. PostgreSQL text cannot contain NUL."""


class AuditQuery(PageQuery):
    """Audit log filters. `target` matches by prefix, with or without `topic://`."""

    actor: FilterText = ""
    action: FilterText = ""
    target: FilterText = ""
    outcome: FilterText = ""
    from_ms: TimeMs | None = None
    to_ms: TimeMs | None = None
    before_id: Identifier | None = None

    def to_filter(self) -> AuditFilter:
        return AuditFilter(
            actor=self.actor,
            action=self.action,
            target=self.target,
            outcome=self.outcome,
            from_ms=self.from_ms,
            to_ms=self.to_ms,
            before_id=self.before_id,
        )


class AuditEventBody(Body):
    """A change or a denied attempt. `outcome` is `done` or an error code."""

    event_id: int
    at_ms: int
    actor: str
    action: str
    target: str
    before: Any
    after: Any
    request_id: str
    outcome: str


class AuditEventPage(Page):
    """A page of audit events, newest first."""

    events: list[AuditEventBody]


def serialize_event(event: AuditRecord) -> dict[str, Any]:
    return {field.encode_name: getattr(event, field.name) for field in fields(AuditEventBody)}
