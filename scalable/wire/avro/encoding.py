"""Encode Avro values, or name the field that does not fit.

On its own, fastavro drops unknown fields, and writes numbers that are out of range.
"""

from __future__ import annotations

import dataclasses
import io
import math
import struct
from collections.abc import Mapping
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Context, Decimal, Inexact, InvalidOperation
from enum import Enum, auto
from typing import Annotated, Any
from uuid import UUID

import fastavro
import msgspec
from fastavro.read import LOGICAL_READERS

from scalable.wire.avro.classes import NamedRecord, short_name
from scalable.wire.avro.definitions import RECORDS, Definition

_TYPES: dict[str, Any] = {
    "null": None,
    "enum": str,
    "string": str,
    "boolean": bool,
    "int": Annotated[int, msgspec.Meta(ge=-(2**31), le=2**31 - 1)],
    "long": Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)],
    "double": float,
    "float": float,
    "fixed": bytes,
    "bytes": bytes,
}
_RANKS = {kind: rank for rank, kind in enumerate(_TYPES)}
"""A union takes the branch that changes a value least."""
_LOGICAL_TYPES: dict[str, Any] = {
    "date": date,
    "uuid": UUID,
    **dict.fromkeys(["time-millis", "time-micros"], Annotated[time, msgspec.Meta(tz=False)]),
    **dict.fromkeys(["timestamp-millis", "timestamp-micros"], Annotated[datetime, msgspec.Meta(tz=True)]),
    **dict.fromkeys(
        ["local-timestamp-millis", "local-timestamp-micros"], Annotated[datetime, msgspec.Meta(tz=False)]
    ),
}


class Form(Enum):
    """How a value is given."""

    PYTHON = auto()
    SHOWN = auto()
    """JSON as the tools show it, with bytes in Base64. Any scalar can be a string, as in a CSV file."""
    JSON = auto()
    """A value of a `JSON` schema. It can have other fields, and any notation for bytes and logical types."""


class _Mismatch(ValueError):
    def __init__(self, path: str, problem: str) -> None:
        super().__init__(f"the field {path.removeprefix('.')} {problem}" if path else f"the value {problem}")
        self.path = path


class AvroEncoder:
    """Both methods raise ValueError."""

    def __init__(self, definition: str, form: Form) -> None:
        self._definition, self._form = Definition(definition), form

    def check(self, value: object) -> object:
        """Return the value as fastavro takes it."""
        return self._convert(value, self._definition.root, "")

    def encode(self, value: object) -> bytes:
        fastavro.schemaless_writer(target := io.BytesIO(), self._definition.root, self.check(value))
        return target.getvalue()

    def _convert(self, value: Any, node: Any, path: str) -> object:
        kind, node = self._definition.resolve(node)
        if kind == "union":
            return self._choose(value, node, path)
        if kind in RECORDS and (fields := _read_fields(value)) is not None:
            return self._convert_record(fields, node, path)
        if kind == "array" and isinstance(value, list | tuple):
            return [self._convert(each, node["items"], f"{path}[{at}]") for at, each in enumerate(value)]
        if kind == "map" and isinstance(value, Mapping):
            return {
                name: self._convert(each, node["values"], f"{path}.{name}") for name, each in value.items()
            }
        if kind in _TYPES:
            with suppress(ValueError, ArithmeticError, msgspec.ValidationError):
                return self._convert_scalar(value.value if isinstance(value, Enum) else value, kind, node)
        raise _Mismatch(path, f"must be {_describe(kind, node)}")

    def _convert_record(self, values: Mapping[str, Any], node: Any, path: str) -> dict[str, object]:
        fields, converted = {field["name"]: field for field in node["fields"]}, {}
        if self._form is not Form.JSON and (unknown := values.keys() - fields.keys()):
            raise _Mismatch(f"{path}.{min(unknown)}", "is not in the schema")
        for name, field in fields.items():
            if name in values:
                converted[name] = self._convert(values[name], field["type"], f"{path}.{name}")
            elif "default" not in field and not (isinstance(field["type"], list) and "null" in field["type"]):
                raise _Mismatch(f"{path}.{name}", "is missing")
        return converted

    def _choose(self, value: object, union: list[Any], path: str) -> object:
        branches = sorted(map(self._definition.resolve, union), key=lambda each: _RANKS.get(each[0], 0))
        meant = (
            _find_meant(value, branches)
            if self._definition.alternatives and self._form is not Form.JSON
            else []
        )
        deepest, fitting = None, dict[str, object]()
        for kind, node in meant or branches:
            try:
                fitting[node.get("name", kind)] = self._convert(value, node or kind, path)
            except _Mismatch as error:
                deepest = deepest or (error if error.path != path else None)
            if fitting and not meant:
                break
        if len(fitting) > 1:
            raise _Mismatch(
                path, f"could be {' or '.join(fitting)}. Only a class of that name can select one"
            )
        if fitting:
            return fitting.popitem()
        if value == "" and self._form is Form.SHOWN and "null" in union:
            return None
        raise deepest or _Mismatch(path, "must be " + " or ".join(_describe(*each) for each in branches))

    def _convert_scalar(self, value: Any, kind: str, node: Any) -> object:
        logical, is_shown = node.get("logicalType"), self._form is Form.SHOWN
        if self._form is Form.JSON and (logical or _TYPES[kind] is bytes or "java-class" in node):
            return value
        if logical == "decimal":
            context = Context(node["precision"], traps=[Inexact, InvalidOperation])
            return Decimal(str(value)).quantize(Decimal(1).scaleb(-node.get("scale", 0)), context=context)
        if logical in _LOGICAL_TYPES and kind != "fixed" and type(value) is not int:
            return msgspec.convert(value, _LOGICAL_TYPES[logical])
        if isinstance(value, Decimal) and self._form is not Form.PYTHON and math.isinf(value := float(value)):
            raise OverflowError
        if isinstance(value, Decimal):
            raise ValueError
        is_text = is_shown and isinstance(value, str) and kind != "null"
        value = msgspec.convert(
            value, _TYPES[kind], strict=not is_text, builtin_types=() if is_shown else [bytes]
        )
        if kind == "float":
            struct.pack("<f", value)  # It raises OverflowError.
        if kind in {"int", "long"} and (read := LOGICAL_READERS.get(f"{kind}-{logical}")):
            read(value, node, None)  # A date such as 20240101 counts days, and would fail in each consumer.
        if (kind == "enum" and value not in node["symbols"]) or (
            kind == "fixed" and len(value) != node["size"]
        ):
            raise ValueError
        return value


def _find_meant(value: object, branches: list[tuple[str, Any]]) -> list[tuple[str, Any]]:
    """Return the records with the name of the value or its class, or else those with exactly its fields."""
    if (fields := _read_fields(value)) is None:
        return []
    records = [each for each in branches if each[0] in RECORDS]
    name = value.name if isinstance(value, NamedRecord) else type(value).__name__
    named = [each for each in records if each[1]["name"] == name]
    named = named or [each for each in records if short_name(each[1]["name"]) == short_name(name)]
    return named or [
        each for each in records if {field["name"] for field in each[1]["fields"]} == set(fields)
    ]


def _read_fields(value: Any) -> Mapping[str, Any] | None:
    if isinstance(value, msgspec.Struct):
        return dict(zip(value.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True))
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    return value if isinstance(value, Mapping) else None


def _describe(kind: str, node: Any) -> str:
    match node.get("logicalType", kind):
        case "null":
            return "null"
        case "enum":
            return f"one of {', '.join(node['symbols'][:20])}"
        case "bytes" | "fixed":
            return f"{node.get('size', '')} bytes (Base64 in JSON)".lstrip()
        case "decimal":
            return f"a decimal of up to {node['precision']} digits, with {node.get('scale', 0)} places"
        case "timestamp-millis" | "timestamp-micros":
            return "a timestamp with a time zone"
        case name:
            return f"{'an' if name in {'int', 'array'} else 'a'} {name}"
