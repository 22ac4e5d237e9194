"""Read the values that changes refer to, with a constant number of statements per namespace."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from scalable.domain.configuration.changes import Address, Configuration, namespace_of
from scalable.domain.configuration.settings import (
    GRANT,
    NEW_SUBSCRIPTION,
    NEW_TOPIC,
    Setting,
    list_settings,
)
from scalable.domain.errors import NamespaceNotFound
from scalable.domain.names import NamespaceName, SettingScope, TopicName
from scalable.models import Grant, Namespace, Subscription, Topic

_Row = Mapping[str, Any]


def read(addresses: Iterable[Address], *, defaults: Mapping[Setting, Any]) -> Configuration:
    """Return these values and those that they inherit. Raises NamespaceNotFound."""
    by_namespace = defaultdict(list)
    for address in addresses:
        by_namespace[namespace_of(address.scope)].append(address)

    values: dict[Address, Any] = {}
    ids: dict[SettingScope, int] = {}
    for namespace, wanted in by_namespace.items():
        settings = {address.setting for address in wanted if address.setting.column}
        for scope, row in _read_rows(namespace, wanted, settings).items():
            ids[scope] = row["pk"]
            values |= {Address(scope, setting): setting.read(row) for setting in settings}
            if isinstance(scope, TopicName):
                values[Address(scope, NEW_TOPIC)] = True

        values |= _read_subscriptions([address for address in wanted if address.subscription], ids)
        values |= _read_grants(namespace, [address for address in wanted if address.role])
    return Configuration(values, ids, defaults)


def _read_rows(
    namespace: NamespaceName, wanted: Iterable[Address], settings: Collection[Setting]
) -> dict[SettingScope, _Row]:
    columns = {setting.column for setting in settings if "namespace" in setting.levels}
    namespaces = Namespace.objects.filter(tenant=namespace.tenant, name=namespace.namespace)
    namespace_row = namespaces.values("pk", *columns).first()
    if namespace_row is None:
        raise NamespaceNotFound(namespace=str(namespace))

    rows: dict[SettingScope, _Row] = {namespace: namespace_row}
    names = {address.scope.name: address.scope for address in wanted if isinstance(address.scope, TopicName)}
    columns = {setting.column for setting in settings if "topic" in setting.levels}
    topics = Topic.objects.filter(namespace_id=namespace_row["pk"], name__in=list(names))
    for row in topics.values("pk", "name", *columns):
        rows[names[row["name"]]] = row
    return rows


def _read_subscriptions(wanted: Collection[Address], ids: Mapping[SettingScope, int]) -> dict[Address, Any]:
    settings = list_settings("subscription")
    topics = {ids[address.scope]: address.scope for address in wanted if address.scope in ids}
    rows = Subscription.objects.filter(
        topic_id__in=list(topics), name__in={address.subscription for address in wanted}
    )

    values: dict[Address, Any] = {}
    for row in rows.values("topic_id", "name", "type", *(setting.column for setting in settings)):
        topic = topics[row["topic_id"]]
        values[Address(topic, NEW_SUBSCRIPTION, row["name"])] = {"type": row["type"]}
        values |= {Address(topic, setting, row["name"]): setting.read(row) for setting in settings}
    return values


def _read_grants(namespace: NamespaceName, wanted: Collection[Address]) -> dict[Address, Any]:
    scopes = {getattr(address.scope, "name", ""): address.scope for address in wanted}
    rows = Grant.objects.filter(
        tenant=namespace.tenant,
        namespace=namespace.namespace,
        topic__in=list(scopes),
        role__in={address.role for address in wanted},
    )
    return {Address(scopes[row.topic], GRANT, role=row.role): sorted(row.actions) for row in rows}
