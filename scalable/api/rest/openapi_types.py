"""The types of the OpenAPI schema that no endpoint declares: the autoscale policy and the watch's frames."""

from typing import Any, Literal, NotRequired, TypedDict, get_type_hints

import msgspec

from scalable.api.rest.openapi import REF_TEMPLATE
from scalable.domain.attached.topics import Mode
from scalable.domain.autoscale.policy import ATTRIBUTES, PROFILES, AutoScalePolicy
from scalable.wire import rest
from scalable.wire.frames import Delta, Snapshot

_Schema = dict[str, Any]


class WatchedLoad(rest.Rates):
    """A segment's load. `nodeShare` is the fraction of a node that it uses, once that has been measured."""

    modifiedAtMs: int  # noqa: N815
    nodeShare: NotRequired[float]  # noqa: N815


class WatchedAttachment(TypedDict):
    """The parts of an `Attachment` that a watch reports."""

    cluster: str
    mode: Mode
    managed: bool
    stale: bool


def _derive_policy_types() -> list[type]:
    """Return the resolved policy and its override, with the fields of `AutoScalePolicy`."""
    hints = get_type_hints(AutoScalePolicy)
    types = {name: hints[attribute] for name, attribute in ATTRIBUTES.items()}
    resolved = msgspec.defstruct(
        "AutoScalePolicy",
        list(types.items()),
        namespace={"__doc__": "An autoscale policy with all its fields. Rates are per second."},
    )

    literal: Any = Literal
    choices = types | {"profile": literal[tuple(PROFILES)]}
    override = msgspec.defstruct(
        "AutoScalePolicyOverride",
        [(name, choice | None | msgspec.UnsetType, msgspec.UNSET) for name, choice in choices.items()],
        namespace={"__doc__": "What a topic or namespace sets. An omitted or null field is inherited."},
    )
    return [resolved, override]


def add_types(result: _Schema, **_: object) -> _Schema:
    """Return the schema with the types that `scalable/wire/described.py` names, and the watch's frames."""
    shapes = [*_derive_policy_types(), WatchedLoad, WatchedAttachment, Snapshot, Delta]
    types = msgspec.json.schema_components(shapes, ref_template=REF_TEMPLATE)[1]

    # Generators take a field with a default for one that is always present, but a window omits such fields.
    for field in types["Schedule"]["properties"].values():
        field.pop("default", None)
    types["TopicDetail"]["required"] = list(types["TopicDetail"]["properties"])

    components = result["components"]
    schemas = dict(sorted((components["schemas"] | types).items()))
    described: _Schema = _keep_only_references({**result, "components": {**components, "schemas": schemas}})
    return described


def _keep_only_references(node: Any) -> Any:
    """Remove what msgspec says about a dictionary beside the reference that describes it."""
    if isinstance(node, list):
        return [_keep_only_references(child) for child in node]
    if not isinstance(node, dict):
        return node
    if "$ref" in node and node.get("type") == "object":
        return {"$ref": node["$ref"]}
    return {key: _keep_only_references(child) for key, child in node.items()}
