"""Read a document from JSON. Each mistake raises InvalidDocument with the path of its field."""

from collections.abc import Collection, Mapping
from difflib import get_close_matches
from typing import Any

from scalable.domain.access import validate_role
from scalable.domain.configuration.documents import schema
from scalable.domain.configuration.documents.model import (
    MAX_TOPICS,
    VERSION,
    Document,
    Entry,
    RoleGrants,
    SubscriptionEntry,
    Values,
    is_internal,
)
from scalable.domain.configuration.documents.paths import MAX_SHOWN_CHARACTERS, Path, errors_at, invalid_at
from scalable.domain.configuration.settings import (
    GRANT,
    POLICY,
    PROPERTIES,
    Setting,
    SettingLevel,
    list_settings,
)
from scalable.domain.names import NamespaceName, TopicName, validate_part
from scalable.domain.subscriptions.assignment import SubscriptionType

_SEGMENTS_ADVICE = "segments follow the load, so omit it, or set minSegments in autoScalePolicy"
_COPIES_ADVICE = "the database keeps the copies of messages, so omit it"
_ADVICE_BY_FIELD = {
    "partitions": _SEGMENTS_ADVICE,
    "numpartitions": _SEGMENTS_ADVICE,
    "partitioncount": _SEGMENTS_ADVICE,
    "segments": _SEGMENTS_ADVICE,
    "replicas": _COPIES_ADVICE,
    "replicationfactor": _COPIES_ADVICE,
    "mininsyncreplicas": _COPIES_ADVICE,
    "retentionbytes": "in settings, try storageQuota with quotaAction drop_oldest",
    "cleanuppolicy": "topics are not compacted, so omit it",
}
"""For the usual fields of Kafka's topics, by their letters. The field with the closest name would mislead."""


def parse_document(body: object) -> Document:
    # A newer format may have other fields, so its version is the better explanation.
    version = _read_object(body, ()).get("version")
    if version != VERSION or isinstance(version, bool):
        raise invalid_at(("version",), f"it must be {VERSION}, the format that this server reads")

    fields = _read_object(body, (), schema.DOCUMENT_FIELDS)
    namespace = _parse_namespace(fields.get("namespace"))
    own = _parse_entry(fields, (), "namespace")

    listed = _read_object(fields.get("topics", {}), ("topics",))
    if len(listed) > MAX_TOPICS:
        raise invalid_at(("topics",), f"a document can have at most {MAX_TOPICS:,}; divide it into several")

    topics = {name: _parse_topic(namespace, name, listed[name]) for name in sorted(listed)}
    return Document(namespace, own, topics)


def _parse_namespace(name: object) -> NamespaceName:
    with errors_at("namespace"):
        return NamespaceName.parse(name if isinstance(name, str) else "")


def _parse_topic(namespace: NamespaceName, name: str, body: object) -> Entry:
    path = ("topics", name)
    with errors_at(*path):
        TopicName(namespace.tenant, namespace.namespace, name)

    fields = {} if body is None else _read_object(body, path, schema.TOPIC_FIELDS)
    return _parse_entry(fields, path, "topic")


def _parse_entry(fields: Mapping[str, Any], path: Path, level: SettingLevel) -> Entry:
    settings = grants = subscriptions = None
    if "settings" in fields:
        settings = _parse_settings(fields["settings"], (*path, "settings"), level)
    if "grants" in fields:
        grants = _parse_grants(fields["grants"], (*path, "grants"))
    if "subscriptions" in fields:
        listed = _read_object(fields["subscriptions"], (*path, "subscriptions"))
        subscriptions = {
            name: _parse_subscription(listed[name], (*path, "subscriptions", name)) for name in sorted(listed)
        }

    objects = {
        setting: _parse_object(setting, fields[setting.name], (*path, setting.name))
        for setting in (PROPERTIES, POLICY)
        if setting.name in fields
    }
    _check_switch(fields, "createdByWorker", path)
    return Entry(settings, objects, grants, subscriptions, fields.get("createdByWorker", False))


def _parse_settings(body: object, path: Path, level: SettingLevel) -> Values:
    declared = {setting.name: setting for setting in list_settings(level)}
    values = {}
    for name, readable in _read_object(body, path, declared).items():
        with errors_at(*path, name):
            values[declared[name]] = declared[name].parse(readable)
    return values


def _parse_object(setting: Setting, body: object, path: Path) -> Any:
    fields = _read_object(body, path, schema.POLICY_FIELDS if setting is POLICY else None)

    # Each field is first checked alone, so that an error can name it.
    for name, value in fields.items():
        if setting is PROPERTIES and not isinstance(value, str):
            raise invalid_at((*path, name), "it must be text, so put it in quotes")
        with errors_at(*path, name):
            setting.parse({name: value})

    with errors_at(*path):
        return setting.parse(fields)


def _parse_grants(body: object, path: Path) -> RoleGrants:
    grants = {}
    for role, actions in _read_object(body, path).items():
        with errors_at(*path, role):
            grants[validate_role(role)] = GRANT.parse(actions or [])
    return grants


def _parse_subscription(body: object, path: Path) -> SubscriptionEntry:
    with errors_at(*path):
        name = validate_part(path[-1], "subscription")
    if is_internal(name):
        raise invalid_at(path, "the name is reserved for the server's own subscriptions")

    fields = {} if body is None else dict(_read_object(body, path, schema.SUBSCRIPTION_FIELDS))
    _check_switch(fields, "holdsPruning", path)
    if "type" in fields and fields["type"] not in list(SubscriptionType):
        raise invalid_at((*path, "type"), f"choose from {', '.join(SubscriptionType)}")

    fixed: dict[str, Any] = {key: fields.pop(key) for key in ("type", "holdsPruning") if key in fields}
    values = _parse_settings(fields, path, "subscription")
    return SubscriptionEntry(
        {setting: value for setting, value in values.items() if value is not None or setting.is_optional},
        fixed,
    )


def _check_switch(fields: Mapping[str, Any], name: str, path: Path) -> None:
    if not isinstance(fields.get(name, False), bool):
        raise invalid_at((*path, name), "it must be true or false")


def _read_object(body: object, path: Path, known: Collection[str] | None = None) -> Mapping[str, Any]:
    if body is None:  # An empty section and an omitted one mean different things.
        raise invalid_at(path, "write {} for an empty section, or remove the section to leave it alone")
    if not isinstance(body, Mapping):
        raise invalid_at(path, "it must be a mapping of names to values")

    for name in body:
        if known is not None and name not in known:
            advice = _advise(name[:MAX_SHOWN_CHARACTERS], known)
            raise invalid_at((*path, name), f"the field is unknown; {advice}")
    return body


def _advise(unknown: str, known: Collection[str]) -> str:
    letters = "".join(filter(str.isalpha, unknown.lower()))
    if letters in _ADVICE_BY_FIELD:
        return _ADVICE_BY_FIELD[letters]

    choices = get_close_matches(unknown, known, n=1) or known
    return f"try {', '.join(choices)}"
