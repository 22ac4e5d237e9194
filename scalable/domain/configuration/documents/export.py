"""Write a namespace's state as a document, in a stable order.

Empty sections are written too. A plan would leave an omitted section alone, and so miss a later override.
"""

from collections.abc import Collection
from typing import Any

from scalable.domain.configuration.documents.model import (
    VERSION,
    NamespaceState,
    RoleGrants,
    SubscriptionState,
    TopicState,
    Values,
    strip_state,
)
from scalable.domain.configuration.settings import (
    EXCLUSIVE,
    POLICY,
    PROPERTIES,
    RETENTION,
    SettingLevel,
    list_settings,
)
from scalable.domain.subscriptions import dead_letters
from scalable.domain.subscriptions.assignment import SubscriptionType

Json = dict[str, Any]


def export_document(state: NamespaceState, *, named: Collection[str] = ()) -> Json:
    """A worker's dead-letter topic appears only if someone has configured it, or if it is `named`."""
    document = {"version": VERSION, "namespace": state.name.path, **_export_scope(state.values, "namespace")}
    with_grants = state.grants is not None
    if with_grants:
        document["grants"] = state.list_configured_grants("")

    topics = {}
    for name, topic in sorted(state.topics.items()):
        entry = _export_topic(topic, state.list_configured_grants(name) if with_grants else None)
        if not topic.is_created_by_worker:
            topics[name] = entry
        elif name in named or _is_configured(entry):
            topics[name] = {"createdByWorker": True, **entry}

    return {**document, "topics": topics}


def _export_topic(topic: TopicState, grants: RoleGrants | None) -> Json:
    properties = strip_state(PROPERTIES, topic.values.get(PROPERTIES))
    entry = {PROPERTIES.name: properties or {}, **_export_scope(topic.values, "topic")}
    if topic.holds_dead_letters and not topic.is_created_by_worker:
        # Here, only an explicit null says that the retention is inherited.
        entry["settings"] = {RETENTION.name: None, **entry["settings"]}
    if grants is not None:
        entry["grants"] = grants

    names = topic.list_ordinary_subscriptions()
    entry["subscriptions"] = {name: _export_subscription(topic.subscriptions[name]) for name in names}
    return entry


def _is_configured(entry: Json) -> bool:
    """Return whether a dead-letter topic has more than it got at its creation."""
    sections = {name: section for name, section in entry.items() if section}
    initial = {"settings": {RETENTION.name: RETENTION.format(dead_letters.RETENTION_SECONDS)}}
    return sections not in ({}, initial)


def _export_scope(values: Values, level: SettingLevel) -> Json:
    policy = strip_state(POLICY, values.get(POLICY))
    return {"settings": _export_settings(values, level), POLICY.name: policy or {}}


def _export_settings(values: Values, level: SettingLevel) -> Json:
    overridden = (setting for setting in list_settings(level) if values.get(setting) is not None)
    return {setting.name: setting.format(values[setting]) for setting in overridden}


def _export_subscription(subscription: SubscriptionState) -> Json:
    entry = {**subscription.fixed, **_export_settings(subscription.values, "subscription")}
    if entry["holdsPruning"]:
        del entry["holdsPruning"]
    if entry["type"] != SubscriptionType.STREAM:
        del entry[EXCLUSIVE.name]
    return entry
