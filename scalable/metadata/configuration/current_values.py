"""Read the values that changes refer to, with a constant number of statements per namespace."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from scalable.db import prepared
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
from scalable.models.access import read_actions

_Row = Mapping[str, Any]

_NAMESPACE = "scalable_namespace WHERE tenant = %s AND name = %s"
_TOPICS = "scalable_topic WHERE namespace_id = %s AND name = ANY(%s::text[])"
_SUBSCRIPTIONS = "scalable_subscription WHERE topic_id = ANY(%s::bigint[]) AND name = ANY(%s::text[])"
_GRANTS = """
scalable_grant WHERE tenant = %s AND namespace = %s AND topic = ANY(%s::text[]) AND role = ANY(%s::text[])
"""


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
            ids[scope] = row["id"]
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
    path = [namespace.tenant, namespace.namespace]
    found = _select(["id", *sorted(columns)], _NAMESPACE, path, prepare=True)
    if not found:
        raise NamespaceNotFound(namespace=str(namespace))

    rows: dict[SettingScope, _Row] = {namespace: found[0]}
    names = {address.scope.name: address.scope for address in wanted if isinstance(address.scope, TopicName)}
    if names:
        columns = {setting.column for setting in settings if "topic" in setting.levels}
        for row in _select(["id", "name", *sorted(columns)], _TOPICS, [found[0]["id"], list(names)]):
            rows[names[row["name"]]] = row
    return rows


def _read_subscriptions(wanted: Collection[Address], ids: Mapping[SettingScope, int]) -> dict[Address, Any]:
    topics = {ids[address.scope]: address.scope for address in wanted if address.scope in ids}
    if not topics:
        return {}

    settings = list_settings("subscription")
    columns = ["topic_id", "name", "type", *(setting.column for setting in settings)]
    names = list({address.subscription for address in wanted})

    values: dict[Address, Any] = {}
    for row in _select(columns, _SUBSCRIPTIONS, [list(topics), names]):
        topic = topics[row["topic_id"]]
        values[Address(topic, NEW_SUBSCRIPTION, row["name"])] = {"type": row["type"]}
        values |= {Address(topic, setting, row["name"]): setting.read(row) for setting in settings}
    return values


def _read_grants(namespace: NamespaceName, wanted: Collection[Address]) -> dict[Address, Any]:
    if not wanted:
        return {}

    scopes = {getattr(address.scope, "name", ""): address.scope for address in wanted}
    roles = list({address.role for address in wanted})
    rows = _select(
        ["topic", "role", "actions", "exact_actions"],
        _GRANTS,
        [namespace.tenant, namespace.namespace, list(scopes), roles],
    )
    return {
        Address(scopes[row["topic"]], GRANT, role=row["role"]): read_actions(
            row["actions"], row["exact_actions"]
        )
        for row in rows
    }


def _select(
    columns: Sequence[str], source: str, values: Sequence[Any], *, prepare: bool = False
) -> list[_Row]:
    """Each applied change reads its value again, and the ORM would take longer than the change itself.

    Do not `prepare` a read of a table whose size a large file multiplies.
    """
    rows = prepared.execute(f"SELECT {', '.join(columns)} FROM {source}", values, prepare=prepare)
    return [dict(zip(columns, row, strict=True)) for row in rows]
