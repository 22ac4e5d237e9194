"""The JSON Schema of a document, for editors and linters. The parser takes its field names from here."""

from collections.abc import Iterable
from typing import Any

import msgspec

from scalable.domain.access import GRANTABLE
from scalable.domain.autoscale import policy
from scalable.domain.autoscale.schedules import Schedule
from scalable.domain.configuration.documents.model import MAX_TOPICS, VERSION, strip_state
from scalable.domain.configuration.settings import POLICY, PROPERTIES, Setting, SettingLevel, list_settings
from scalable.domain.configuration.values import Choice, Names, Quantity
from scalable.domain.properties import Properties
from scalable.domain.subscriptions.assignment import SubscriptionType

Schema = dict[str, Any]

_JSON_TYPES = {bool: "boolean", int: "integer", float: "number", str: "string", list: "array"}


def _object(fields: Schema, **keywords: Any) -> Schema:
    return {"type": "object", "properties": fields, "additionalProperties": False, **keywords}


def _by_name(entry: Schema, **keywords: Any) -> Schema:
    return {"type": "object", "additionalProperties": entry, **keywords}


def _in_any_case(words: Iterable[str]) -> str:
    """The patterns of JSON Schema have no flags."""
    alternatives = "|".join(words).lower()
    return "".join(f"[{letter}{letter.upper()}]" if letter.isalpha() else letter for letter in alternatives)


def _describe_quantity(quantity: Quantity) -> Schema:
    units = quantity.units.accepted
    pattern = rf"[0-9]+(\.[0-9]+)? *({_in_any_case(units)})"
    examples = quantity.units.example.split(" or ")
    if quantity.unlimited:
        pattern += f"|{_in_any_case([quantity.unlimited])}"
        examples.append(quantity.unlimited)

    types = ["string", "integer", "null"] if "" in units else ["string", "null"]
    return {"type": types, "pattern": f"^({pattern})$", "examples": examples}


def _describe_value(setting: Setting) -> Schema:
    if isinstance(setting.type, Quantity):
        return _describe_quantity(setting.type)
    if isinstance(setting.type, Choice):
        return {"enum": [*setting.type.labels, None]}
    if isinstance(setting.type, Names):
        bounds = {"minItems": 1, "maxItems": setting.type.max_count}
        return {"type": ["array", "null"], "items": {"type": "string"}, **bounds}
    return {"enum": [True, False, "on", "off", None]}


def _describe_settings(level: SettingLevel) -> Schema:
    return {
        setting.name: {"title": setting.label, "description": setting.help, **_describe_value(setting)}
        for setting in list_settings(level)
    }


def _describe_policy() -> Schema:
    defaults = strip_state(POLICY, policy.DEFAULTS)
    fields: Schema = {name: {"type": [_JSON_TYPES[type(value)], "null"]} for name, value in defaults.items()}
    fields["profile"] = {"enum": [*policy.PROFILES, None]}
    fields["schedules"]["items"] = msgspec.json.schema(Schedule)["$defs"]["Schedule"]
    return fields


_INHERITS = "An omitted setting inherits. Without this section, the settings stay as they are."
_GRANTS = _by_name(
    {"type": "array", "minItems": 1, "items": {"enum": sorted(action.value for action in GRANTABLE)}},
    description="The permissions of each role. An omitted role loses its grant.",
)

POLICY_FIELDS = _describe_policy()
SUBSCRIPTION_FIELDS: Schema = {
    "type": {"enum": [kind.value for kind in SubscriptionType]},
    "holdsPruning": {"type": "boolean", "description": "Whether retention waits for a checkpoint group."},
    **_describe_settings("subscription"),
}
TOPIC_FIELDS: Schema = {
    "createdByWorker": {"type": "boolean", "description": "The entry applies once a worker has created it."},
    PROPERTIES.name: msgspec.json.schema(Properties),
    "settings": _object(_describe_settings("topic"), description=_INHERITS),
    POLICY.name: {"$ref": "#/$defs/policy"},
    "grants": _GRANTS,
    "subscriptions": _by_name(_object(SUBSCRIPTION_FIELDS, type=["object", "null"])),
}
DOCUMENT_FIELDS: Schema = {
    "$schema": {"type": "string"},
    "version": {"const": VERSION},
    "namespace": {"type": "string", "pattern": "^[^/]+/[^/]+$"},
    "settings": _object(_describe_settings("namespace"), description=_INHERITS),
    POLICY.name: {"$ref": "#/$defs/policy"},
    "grants": _GRANTS,
    "topics": _by_name(_object(TOPIC_FIELDS, type=["object", "null"]), maxProperties=MAX_TOPICS),
}
SCHEMA: Schema = {
    "$schema": "https://json-schema.org/draft/2020-12/schema",
    "title": "The configuration of a namespace in Scalable Topics",
    **_object(DOCUMENT_FIELDS, required=["version", "namespace"]),
    "$defs": {"policy": _object(POLICY_FIELDS, description=POLICY.help)},
}
