"""List the declared settings, and preview or apply changes to them."""

from typing import Annotated, Any, cast

from msgspec import UNSET, Meta

from scalable.api.core.json_limits import JsonLimit
from scalable.api.core.parsing import Body, Query
from scalable.api.rest.common import BACKEND_ERRORS, NAMESPACE, SUBSCRIPTION, TOPIC, Identifier, PageQuery
from scalable.api.rest.effects import serialize_effect
from scalable.api.rest.router import Router
from scalable.api.rest.waiting import pause_and_confirm
from scalable.domain.access import Permission, Subject
from scalable.domain.configuration.changes import (
    MAX_CHANGES,
    Address,
    Change,
    Configuration,
    level_of,
    parse_scope,
)
from scalable.domain.configuration.history import PastChange
from scalable.domain.configuration.settings import (
    RATE_LIMIT,
    SETTINGS,
    Setting,
    SettingLevel,
    find_setting,
)
from scalable.domain.configuration.values import Choice, Quantity
from scalable.domain.errors import (
    ChangeConflict,
    ChangeHarmful,
    LimitExceeded,
    MalformedPolicy,
    NamespaceDeleting,
    NamespaceNotFound,
    OwnedByPulsar,
    PolicyInvalid,
    PulsarNotConfigured,
    RateLimitUnconfirmed,
    ScalingWindowEnded,
    SubscriptionForbidden,
    SubscriptionNotFound,
    SubscriptionTypeMismatch,
    TopicDeleted,
    TopicNotFound,
    UpgradeIncomplete,
)
from scalable.domain.names import NamespaceName, SettingScope, TopicName, validate_part
from scalable.metadata import pauses
from scalable.metadata.audit import AuditRecord
from scalable.services.configuration import changes, history
from scalable.services.configuration.changes import Outcome, Report
from scalable.services.configuration.settings import (
    list_available,
    read_subscription_settings,
    show_settings,
)
from scalable.wire import rest

api = Router("Configuration")

CONFIGURATION = "admin/v2/configuration"
MAX_HISTORY_OFFSET = 100_000
CHANGE_ERRORS = (
    NamespaceNotFound,
    TopicNotFound,
    SubscriptionNotFound,
    SubscriptionForbidden,
    SubscriptionTypeMismatch,
    MalformedPolicy,
    OwnedByPulsar,
    PolicyInvalid,
    ScalingWindowEnded,
    PulsarNotConfigured,
    *BACKEND_ERRORS,
    TopicDeleted,
    LimitExceeded,
    NamespaceDeleting,
    ChangeConflict,
    ChangeHarmful,
    RateLimitUnconfirmed,
    UpgradeIncomplete,
)


@api.get(f"{CONFIGURATION}/settings", Permission.AUTHENTICATED, needs_topics=False)
def list_setting_declarations() -> rest.SettingDeclarations:
    """List the settings that namespaces, topics and subscriptions have."""
    return {"settings": [_serialize_declaration(setting) for setting in SETTINGS.values()]}


def _serialize_declaration(setting: Setting) -> rest.SettingDeclaration:
    quantity = setting.type if isinstance(setting.type, Quantity) else None
    return {
        "name": setting.name,
        "label": setting.label,
        "help": setting.help,
        "group": setting.group,
        "levels": list(setting.levels),
        "permission": setting.permission.value,
        "type": setting.type.kind,
        "choices": dict(setting.type.labels) if isinstance(setting.type, Choice) else None,
        "unlimited": quantity.unlimited if quantity else None,
        "example": quantity.units.example if quantity else None,
        "field": setting.field,
    }


@api.get(
    f"{TOPIC}/settings",
    Permission.LOOKUP,
    errors=[TopicNotFound, NamespaceNotFound],
    namespace_too=True,
    attached=True,
)
def get_settings(scope: SettingScope) -> rest.SettingValues:
    """Get all settings of a topic, and where each is set."""
    settings, present, error = show_settings(scope=scope)
    body: rest.SettingValues = {
        "incarnation": present.ids[scope] if isinstance(scope, TopicName) else None,
        "settings": [_serialize_value(Address(scope, setting), present) for setting in settings],
    }
    if error:
        body["pulsarError"] = error.reason
    return body


@api.get(
    f"{SUBSCRIPTION}/settings",
    Permission.LOOKUP,
    errors=[TopicNotFound, NamespaceNotFound, SubscriptionNotFound],
    attached=True,
)
def get_subscription_settings(topic: TopicName, subscription: str) -> rest.SettingValues:
    """Get all settings of a subscription, and where each is set."""
    present = read_subscription_settings(name=topic, subscription=validate_part(subscription, "subscription"))
    return {
        "incarnation": present.ids[topic],
        "settings": [
            _serialize_value(Address(topic, setting, subscription), present)
            for setting in list_available(topic, "subscription")
        ],
    }


def _serialize_value(address: Address, present: Configuration) -> rest.SettingValue:
    setting = address.setting
    own = present.get(address)
    level: SettingLevel = "subscription" if address.subscription else level_of(address.scope)
    inherited = present.resolve_inherited(address)
    value = inherited.value if own is None else own

    return {
        **_serialize_declaration(setting),
        "help": present.explain(address),
        "permission": setting.permission_at(level).value,
        "own": own,
        "value": value,
        "text": present.describe(address) if value is None else setting.describe(value),
        "source": inherited.source.value if own is None else level,
    }


class ChangeBody(Body):
    """One change. `SettingChange` explains the fields."""

    target: str
    setting: str
    new: Any
    old: Any = UNSET
    subscription: str | None = None
    role: str | None = None
    incarnation: Identifier | None = None
    epoch: Identifier | None = None

    def to_change(self) -> Change:
        scope = parse_scope(self.target)
        setting = find_setting(self.setting)
        return Change(
            scope, setting, self.new, self.old, self.subscription, self.role, self.incarnation, self.epoch
        )


class ChangeListBody(Body):
    """Changes in any order. A list that deletes or blocks anything needs `allowDisruption`."""

    changes: Annotated[list[ChangeBody], Meta(max_length=MAX_CHANGES)]
    allow_disruption: bool = False


class ApplyChangesQuery(Query):
    """`preview` counts the effects, and changes nothing."""

    preview: bool = False


@api.post(
    f"{CONFIGURATION}/changes",
    Permission.AUTHENTICATED,
    errors=CHANGE_ERRORS,
    audit=changes.APPLY_ACTION,
    body_limit=JsonLimit(values=20 * MAX_CHANGES, keys=15 * MAX_CHANGES),
    replayable=False,  # A list is safe to repeat, and repeating it is how a client finishes it.
)
def apply_changes(query: ApplyChangesQuery, body: ChangeListBody, subject: Subject) -> rest.ChangeReport:
    """Preview or apply a list of changes (each needs the permission of its own endpoint)."""
    listed = []
    for index, entry in enumerate(body.changes):
        with changes.blame(index):
            listed.append(entry.to_change())

    if query.preview:
        return serialize_report(changes.preview(changes=listed, subject=subject))
    report = changes.apply(changes=listed, subject=subject, allow_disruption=body.allow_disruption)
    return serialize_report(wait_for_nodes(report))


def wait_for_nodes(report: Report) -> Report:
    """Wait until every node applies the list's rate limits, because the caller may start a replay next.

    That includes unchanged limits, so that a caller can repeat a list until it is confirmed.
    """
    limits = {
        index: outcome
        for index, outcome in enumerate(report.outcomes)
        if outcome.change.setting is RATE_LIMIT
        and outcome.change.new is not None
        and outcome.status in {"applied", "unchanged"}
    }
    if report.error or not limits or pause_and_confirm(pauses.read_version):
        return report

    index, outcome = limits.popitem()
    outcome.status = "failed"
    error = RateLimitUnconfirmed(subscription=str(outcome.change.subscription))
    error.fields["changeIndex"] = index
    return Report(report.outcomes, error)


def serialize_report(report: Report) -> rest.ChangeReport:
    return {
        "changes": [_serialize_outcome(outcome) for outcome in report.outcomes],
        "harmful": any(outcome.is_harmful for outcome in report.outcomes),
        "complete": all(outcome.status in {"applied", "unchanged"} for outcome in report.outcomes),
        "error": cast("rest.Error", report.error.to_json()) if report.error else None,
    }


def _serialize_outcome(outcome: Outcome) -> rest.ChangeOutcome:
    return {
        "change": serialize_change(outcome.change),
        "label": outcome.change.setting.label,
        "oldText": outcome.old_text,
        "newText": outcome.new_text,
        "status": outcome.status,
        "changedBy": outcome.changed_by,
        "harmful": outcome.is_harmful,
        "effects": [serialize_effect(effect) for effect in outcome.effects],
    }


def serialize_change(change: Change) -> rest.SettingChange:
    serialized: rest.SettingChange = {
        "target": change.scope.path,
        "setting": change.setting.name,
        "new": change.new,
        "subscription": change.subscription,
        "role": change.role,
        "incarnation": change.incarnation,
    }
    if change.old is not UNSET:
        serialized["old"] = change.old
    return serialized


class TopicChangesQuery(PageQuery):
    """An administrator of the namespace also gets the changes of the namespace's settings."""

    offset: Annotated[int, Meta(ge=0, le=MAX_HISTORY_OFFSET)] = 0


@api.get(f"{TOPIC}/changes", Permission.ADMIN, errors=[TopicNotFound], attached=True)
def list_topic_changes(topic: TopicName, query: TopicChangesQuery, subject: Subject) -> rest.TopicChangePage:
    """List who changed a topic, its subscriptions and its grants."""
    listed = history.list_topic_changes(
        name=topic, subject=subject, limit=query.fetch_limit, offset=query.offset
    )
    return {
        "changes": query.page(listed, lambda entry: _serialize_past_change(*entry)),
        "nextOffset": query.next_offset(listed),
    }


class NamespaceChangesQuery(PageQuery):
    offset: Annotated[int, Meta(ge=0, le=MAX_HISTORY_OFFSET)] = 0


@api.get(f"{NAMESPACE}/changes", Permission.ADMIN, errors=[NamespaceNotFound], attached=True)
def list_namespace_changes(namespace: NamespaceName, query: NamespaceChangesQuery) -> rest.TopicChangePage:
    """List who changed a namespace's settings and grants."""
    listed = history.list_namespace_changes(name=namespace, limit=query.fetch_limit, offset=query.offset)
    return {
        "changes": query.page(listed, lambda entry: _serialize_past_change(*entry)),
        "nextOffset": query.next_offset(listed),
    }


def _serialize_past_change(event: AuditRecord, change: PastChange) -> rest.TopicChange:
    return {
        "eventId": event.event_id,
        "atMs": event.at_ms,
        "actor": event.actor,
        "actorName": event.actor_name,
        "action": event.action,
        "resource": change.scope.path,
        "subscription": change.subscription,
        "text": change.text,
        "restore": [serialize_change(restoring) for restoring in change.restore],
    }
