"""Say who has made a change of a list conflict."""

from scalable.domain.configuration.changes import Change, Configuration
from scalable.domain.configuration.pulsar_policies import is_pulsar_policy
from scalable.domain.configuration.settings import GRANT
from scalable.domain.configuration.values import Fields
from scalable.domain.errors import ChangeConflict
from scalable.metadata import audit
from scalable.metadata.audit import AuditRecord
from scalable.services import preconditions

MAX_EVENTS = 100


def explain_conflict(change: Change, present: Configuration) -> ChangeConflict:
    if _is_replaced(change, present):
        error = ChangeConflict(change=str(change), problem="the topic has been deleted or recreated")
        error.fields["gone"] = True
        return error

    deed = f"has changed it to {present.describe(change.address)}"
    if event := find_cause(change, present):
        return preconditions.explain(str(change), event, deed)
    return ChangeConflict(change=str(change), problem=f"someone {deed}")


def find_cause(change: Change, present: Configuration) -> AuditRecord | None:
    """Return the audit event that last changed the value. A change that was made in Pulsar has none."""
    if _is_replaced(change, present) or is_pulsar_policy(change.scope, change.setting):
        return None

    if change.setting is GRANT:
        target, actions = f"{change.scope.path}/permissions/{change.role}", ["grant.set", "grant.remove"]
    else:
        target = str(change.scope) + (f"/subscriptions/{change.subscription}" if change.subscription else "")
        actions = [f"{change.level}.{change.setting.action}"]

    names = _list_disputed_fields(change, present)
    for event in audit.list_changes([target], actions, from_ms=0, limit=MAX_EVENTS):
        before, after = event.before or {}, event.after or {}
        if any(before.get(name) != after.get(name) for name in names):
            return event
    return None


def _is_replaced(change: Change, present: Configuration) -> bool:
    return change.incarnation not in {None, present.ids.get(change.scope)}


def _list_disputed_fields(change: Change, present: Configuration) -> list[str]:
    """Return their names in audit events. Several settings can share one audit action."""
    if not isinstance(change.setting.type, Fields):
        return [change.setting.field]
    if not (change.old is None or isinstance(change.old, dict)):
        return []

    stored = present.get(change.address) or {}
    edited = change.list_edited_fields(stored)
    return [name for name in edited if stored.get(name) != (change.old or {}).get(name)]
