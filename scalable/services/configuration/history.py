"""List a topic's changes for its administrators."""

from dataclasses import replace

from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.configuration.history import INHERITED_ACTIONS, TOPIC_ACTIONS, PastChange, explain
from scalable.domain.names import TopicName
from scalable.metadata import audit
from scalable.metadata.audit import AuditRecord
from scalable.metadata.identity import read_display_names
from scalable.metadata.subscriptions import get_incarnation
from scalable.services.access import authorization


def list_topic_changes(
    *, name: TopicName, subject: Subject, limit: int, offset: int = 0
) -> list[tuple[AuditRecord, PastChange]]:
    """Return the newest first, with the namespace's if the subject administers it. Raises TopicNotFound."""
    incarnation = get_incarnation(name)
    sees_namespace = authorization.has_permission(
        subject=subject, permission=Permission.ADMIN, scope=Scope(name.tenant, name.namespace)
    )
    events = audit.list_topic_changes(
        name,
        incarnation,
        actions=TOPIC_ACTIONS,
        namespace_actions=INHERITED_ACTIONS if sees_namespace else (),
        limit=limit,
        offset=offset,
    )
    names = read_display_names(event.actor for event in events)

    listed = []
    for event in events:
        change = explain(
            event.action, event.target, event.before or {}, event.after or {}, incarnation=incarnation
        )
        listed.append((replace(event, actor_name=names.get(event.actor)), change))
    return listed
