"""Parse Avro definitions, and derive them from classes."""

import json
from collections.abc import Iterator
from enum import Enum
from typing import Any

import fastavro
import msgspec
from msgspec import inspect

from scalable.wire.schemas.avro.classes import inspect_type

MAX_DECIMAL_BYTES = 256
MAX_DECIMAL_SCALE = 1_000
MAX_EXPANDED_TYPES = 10_000
MAX_NAME_CHARACTERS = 1_000
RECORDS = ("record", "error")
_PRIMITIVES = ("null", "boolean", "int", "long", "float", "double", "bytes", "string")
_COMPLEX = {*RECORDS, "enum", "fixed", "array", "map", "union", "error_union", "request"}


class Definition:
    """A schema as fastavro takes it."""

    def __init__(self, text: str) -> None:
        document = json.loads(text)
        _prepare(document)

        # Pulsar accepts a default of the wrong type, so fastavro must not see the defaults while it parses.
        for record in find_records(document):
            for field in record["fields"]:
                if "default" in field:
                    field["__default"] = field.pop("default")

        self.named: dict[str, Any] = {}
        self.root: Any = fastavro.parse_schema(document, self.named)
        _fix_names(self.root, set(_PRIMITIVES))

        for record in find_records(self.root):
            for field in record["fields"]:
                if "__default" in field:
                    field["default"] = self._read_default(field["type"], field.pop("__default"))

        self.expanded_types = 0
        self.has_choices = False
        """Whether a union has several branches apart from null."""
        self.alternatives: set[str] = set()
        """The records that share a union with another record."""
        self._count(self.root, ())

    def resolve(self, node: Any) -> tuple[str, Any]:
        """Return a type's kind, such as `record`, and its attributes. Those of a `union` are its branches."""
        if isinstance(node, str):
            if node not in self.named:
                return node, {}
            node = self.named[node]
        return ("union" if isinstance(node, list) else node["type"]), node

    def _read_default(self, node: Any, default: object) -> object:
        is_union = isinstance(node, list) and len(node) > 0
        kind, _ = self.resolve(node[0] if is_union else node)  # A union's default is of its first branch.
        if kind in {"bytes", "fixed"} and isinstance(default, str):
            return default.encode("latin-1")
        return default

    def _count(self, node: Any, enclosing: tuple[str, ...]) -> None:
        """Count each use of a type. A recursive type is not expanded inside itself."""
        self.expanded_types += 1
        if self.expanded_types > MAX_EXPANDED_TYPES:
            raise ValueError(f"the schema expands to more than {MAX_EXPANDED_TYPES} types")

        kind, node = self.resolve(node)
        if kind in RECORDS:
            if node["name"] in enclosing:
                return
            enclosing = (*enclosing, node["name"])
        elif kind == "union":
            if is_choice(node):
                self.has_choices = True
            branches = map(self.resolve, node)
            record_names = {branch["name"] for branch_kind, branch in branches if branch_kind in RECORDS}
            if len(record_names) > 1:
                self.alternatives |= record_names

        for child in _children(node):
            self._count(child, enclosing)


def is_choice(union: list[Any]) -> bool:
    """Return whether a union is more than an optional type."""
    return len(union) > 2 or (len(union) == 2 and "null" not in union)


def check_decimal(value: bytes, node: Any) -> None:
    """Raise ValueError unless fastavro can convert a decimal quickly and exactly."""
    # The conversion takes quadratic time, and the JSON form has a digit for each place.
    if len(value) > MAX_DECIMAL_BYTES or node.get("scale", 0) > MAX_DECIMAL_SCALE:
        raise ValueError(f"a decimal has over {MAX_DECIMAL_BYTES} bytes or {MAX_DECIMAL_SCALE} places")

    digits = len(str(abs(int.from_bytes(value, signed=True))))
    if digits > node["precision"]:
        raise ValueError("a decimal has more digits than its precision")


def _prepare(node: Any) -> None:
    """Make an untrusted definition safe for fastavro's parser. Raises ValueError."""
    if isinstance(node, dict):
        # With these, fastavro would skip parsing, and take the named types from the definition's author.
        node.pop("__fastavro_parsed", None)
        node.pop("__named_schemas", None)
        for key in ("name", "namespace", "logicalType"):  # It copies these for each use.
            if len(str(node.get(key))) > MAX_NAME_CHARACTERS:
                raise ValueError(f"a type's {key} has more than {MAX_NAME_CHARACTERS} characters")

    for child in _children(node):
        _prepare(child)


def _fix_names(node: Any, taken: set[str]) -> None:
    """Ensure that each name has one meaning, or fastavro would read a value differently than its check."""
    if isinstance(node, str) and node in _COMPLEX:
        raise ValueError(f"a reference to the type named {node} is ambiguous. Give it a namespace")

    if isinstance(node, dict) and node["type"] in {*RECORDS, "enum", "fixed"}:
        if (name := node["name"]) in taken:
            raise ValueError(f"the name {name} belongs to another type")
        taken.add(name)
        if "." not in name:  # fastavro can parse its result again, and would add the enclosing namespace.
            node["namespace"] = ""

    for child in _children(node):
        _fix_names(child, taken)


def find_records(node: Any) -> Iterator[dict[str, Any]]:
    """Yield the records that a definition in JSON declares, each before those within it."""
    if isinstance(node, dict) and node.get("type") in RECORDS:
        yield node
    for child in _children(node):
        yield from find_records(child)


def _children(node: Any) -> list[Any]:
    match node:
        case list():
            return node
        case {"type": "record" | "error", "fields": fields}:
            return [field["type"] for field in fields]
        case {"type": "array", "items": child} | {"type": "map", "values": child}:
            return [child]
    return []


# Classes

_SCALARS: dict[type, object] = {
    inspect.NoneType: "null",
    inspect.BoolType: "boolean",
    inspect.IntType: "long",
    inspect.FloatType: "double",
    inspect.StrType: "string",
    inspect.BytesType: "bytes",
    inspect.DateType: {"type": "int", "logicalType": "date"},
    inspect.TimeType: {"type": "long", "logicalType": "time-micros"},
    inspect.DateTimeType: {"type": "long", "logicalType": "timestamp-micros"},
    inspect.UUIDType: {"type": "string", "logicalType": "uuid"},
}


def derive_definition(value_type: Any) -> Any:
    """Return the definition of a dataclass, a similar class or a union of them. Raises TypeError."""
    return _derive(inspect_type(value_type, {}), "the value", set())


def _derive(info: inspect.Type, path: str, declared: set[type]) -> Any:
    match info:
        case inspect.Metadata():
            return _derive(info.type, path, declared)
        case inspect.ListType():
            return {"type": "array", "items": _derive(info.item_type, path, declared)}
        case inspect.DictType(key_type=inspect.StrType()):
            return {"type": "map", "values": _derive(info.value_type, path, declared)}
        case inspect.UnionType():
            return [_derive(member, path, declared) for member in info.types]
        case inspect.DataclassType() | inspect.StructType() | inspect.TypedDictType() | inspect.EnumType():
            return info.cls.__name__ if info.cls in declared else _declare(info, declared)
        case _ if type(info) in _SCALARS:
            return _SCALARS[type(info)]
    raise TypeError(f"the type of {path} does not determine an Avro type. Pass a definition and the class")


def _declare(info: Any, declared: set[type]) -> dict[str, Any]:
    declared.add(info.cls)
    name = info.cls.__name__
    if isinstance(info, inspect.EnumType):
        return {"type": "enum", "name": name, "symbols": [member.value for member in info.cls]}

    return {
        "type": "record",
        "name": name,
        "fields": [_derive_field(field, name, declared) for field in info.fields],
    }


def _derive_field(field: inspect.Field, record: str, declared: set[type]) -> dict[str, Any]:
    derived = {"name": field.encode_name, "type": _derive(field.type, f"{record}.{field.name}", declared)}

    # Another factory, such as the current time, could make each process register a new version.
    default = field.default_factory() if field.default_factory in (list, dict) else field.default
    if default is None or isinstance(default, int | float | str | bytes | list | dict | Enum):
        derived["default"] = (
            default.decode("latin-1") if isinstance(default, bytes) else msgspec.to_builtins(default)
        )

    if isinstance(derived["type"], list):  # The type of the default must come first.
        is_null_first = derived.get("default") is None
        derived["type"].sort(key=lambda branch: branch == "null", reverse=is_null_first)
    return derived
