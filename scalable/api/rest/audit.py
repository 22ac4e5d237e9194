"""Read the audit log."""

from scalable.api.rest.common import FilterText, Identifier, PageQuery, TimeMs
from scalable.api.rest.router import Router
from scalable.domain.access import Permission
from scalable.metadata.audit import AuditFilter, AuditRecord
from scalable.services import audit as audit_service
from scalable.wire import rest

api = Router("Access", needs_topics=False)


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


@api.get("admin/v2/audit", Permission.SUPERUSER)
def list_audit_events(query: AuditQuery) -> rest.AuditEventPage:
    """List audit events, newest first."""
    events = audit_service.list_events(wanted=query.to_filter(), limit=query.fetch_limit, offset=query.offset)
    return {"events": query.page(events, serialize_event), "nextOffset": query.next_offset(events)}


def serialize_event(event: AuditRecord) -> rest.AuditEvent:
    return {
        "eventId": event.event_id,
        "atMs": event.at_ms,
        "actor": event.actor,
        "actorName": event.actor_name,
        "action": event.action,
        "target": event.target,
        "before": event.before,
        "after": event.after,
        "requestId": event.request_id,
        "outcome": event.outcome,
        "address": event.address,
        "tokenId": event.token_id,
    }
