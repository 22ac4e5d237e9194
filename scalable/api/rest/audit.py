"""Read the audit log."""

from scalable.api.rest.common import TOPIC, FilterText, Identifier, PageQuery, TimeMs
from scalable.api.rest.router import Router
from scalable.domain.access import Permission
from scalable.domain.errors import TopicNotFound
from scalable.domain.names import TopicName
from scalable.metadata.audit import ActorReads, AuditFilter, AuditRecord
from scalable.services import audit as audit_service
from scalable.services import audited_reads
from scalable.wire import rest

api = Router("Access", needs_topics=False)


class AuditQuery(PageQuery):
    """Audit log filters. `target` matches by prefix, with or without `topic://`.

    If `target` is a role, it also matches the events about that role's grants, tokens, mappings and user.
    `withReads=false` leaves out the `topic.read` events.
    """

    actor: FilterText = ""
    action: FilterText = ""
    target: FilterText = ""
    outcome: FilterText = ""
    from_ms: TimeMs | None = None
    to_ms: TimeMs | None = None
    before_id: Identifier | None = None
    with_reads: bool = True

    def to_filter(self) -> AuditFilter:
        return AuditFilter(
            actor=self.actor,
            action=self.action,
            target=self.target,
            outcome=self.outcome,
            from_ms=self.from_ms,
            to_ms=self.to_ms,
            before_id=self.before_id,
            with_reads=self.with_reads,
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


class TopicReadsQuery(PageQuery):
    """Without `fromMs`, the list covers 30 days."""

    from_ms: TimeMs | None = None


@api.get(f"{TOPIC}/reads", Permission.ADMIN, errors=[TopicNotFound], attached=True, needs_topics=True)
def list_topic_reads(topic: TopicName, query: TopicReadsQuery) -> rest.TopicReadPage:
    """List who has read a topic's messages, through REST or as a consumer."""
    listed = audited_reads.list_reads(
        name=topic, from_ms=query.from_ms, limit=query.fetch_limit, offset=query.offset
    )
    return {"reads": query.page(listed, _serialize_reads), "nextOffset": query.next_offset(listed)}


def _serialize_reads(reads: ActorReads) -> rest.TopicRead:
    return {
        "actor": reads.actor,
        "actorName": reads.actor_name,
        "hours": reads.events,
        "lastAtMs": reads.last_at_ms,
    }
