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
from itertools import starmap
from typing import Annotated, Any
from uuid import UUID

import fastavro
import msgspec
from fastavro.read import LOGICAL_READERS

from scalable.wire.schemas.avro.classes import NamedRecord, short_name
from scalable.wire.schemas.avro.definitions import RECORDS, Definition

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
        self._definition = Definition(definition)
        self._form = form

    def check(self, value: object) -> object:
        """Return the value as fastavro takes it."""
        return self._convert(value, self._definition.root, "")

    def encode(self, value: object) -> bytes:
        target = io.BytesIO()
        fastavro.schemaless_writer(target, self._definition.root, self.check(value))
        return target.getvalue()

    def _convert(self, value: Any, node: Any, path: str) -> object:
        kind, node = self._definition.resolve(node)
        if kind == "union":
            return self._choose(value, node, path)
        if kind in RECORDS:
            fields = _read_fields(value)
            if fields is not None:
                return self._convert_record(fields, node, path)
        if kind == "array" and isinstance(value, list | tuple):
            return [
                self._convert(item, node["items"], f"{path}[{index}]") for index, item in enumerate(value)
            ]
        if kind == "map" and isinstance(value, Mapping):
            return {key: self._convert(item, node["values"], f"{path}.{key}") for key, item in value.items()}

        if kind in _TYPES:
            with suppress(ValueError, ArithmeticError, msgspec.ValidationError):
                return self._convert_scalar(value.value if isinstance(value, Enum) else value, kind, node)
        raise _Mismatch(path, f"must be {_describe(kind, node)}")

    def _convert_record(self, values: Mapping[str, Any], node: Any, path: str) -> dict[str, object]:
        fields = {field["name"]: field for field in node["fields"]}
        if self._form is not Form.JSON:
            unknown_names = values.keys() - fields.keys()
            if unknown_names:
                raise _Mismatch(f"{path}.{min(unknown_names)}", "is not in the schema")

        converted = {}
        for name, field in fields.items():
            if name in values:
                converted[name] = self._convert(values[name], field["type"], f"{path}.{name}")
                continue

            is_nullable = isinstance(field["type"], list) and "null" in field["type"]
            if "default" not in field and not is_nullable:
                raise _Mismatch(f"{path}.{name}", "is missing")
        return converted

    def _choose(self, value: object, union: list[Any], path: str) -> object:
        """Return the name of the union's branch for a value, and the value as that branch takes it.

        The first branch that fits wins. But if the value's name or fields point to some of several records,
        only those are tried, and exactly one must fit.
        """
        branches = sorted(map(self._definition.resolve, union), key=_rank_branch)
        intended_branches = []
        if self._definition.alternatives and self._form is not Form.JSON:
            intended_branches = _find_intended(value, branches)

        fitting: dict[str, object] = {}
        nested_error = None  # An error within the value says more than "must be one of these types".
        for kind, node in intended_branches or branches:
            try:
                fitting[node.get("name", kind)] = self._convert(value, node or kind, path)
            except _Mismatch as error:
                if nested_error is None and error.path != path:
                    nested_error = error
            if fitting and not intended_branches:
                break

        if len(fitting) > 1:
            raise _Mismatch(
                path, f"could be {' or '.join(fitting)}. Only a class of that name can select one"
            )
        if fitting:
            return fitting.popitem()
        if value == "" and self._form is Form.SHOWN and "null" in union:  # An empty cell of a CSV file
            return None
        raise nested_error or _Mismatch(path, "must be " + " or ".join(starmap(_describe, branches)))

    def _convert_scalar(self, value: Any, kind: str, node: Any) -> object:
        """Raises ValueError, ArithmeticError or ValidationError if the value does not fit."""
        logical_type = node.get("logicalType")
        if self._form is Form.JSON and (logical_type or _TYPES[kind] is bytes or "java-class" in node):
            return value

        if logical_type == "decimal":
            context = Context(node["precision"], traps=[Inexact, InvalidOperation])
            last_place = Decimal(1).scaleb(-node.get("scale", 0))
            return Decimal(str(value)).quantize(last_place, context=context)
        if logical_type in _LOGICAL_TYPES and kind != "fixed" and type(value) is not int:
            return msgspec.convert(value, _LOGICAL_TYPES[logical_type])

        # JSON's fractions are parsed as decimals. A decimal from Python must not silently become a float.
        if isinstance(value, Decimal):
            if self._form is Form.PYTHON:
                raise ValueError
            value = float(value)
            if math.isinf(value):
                raise OverflowError

        is_shown = self._form is Form.SHOWN
        is_text = is_shown and isinstance(value, str) and kind != "null"
        value = msgspec.convert(
            value, _TYPES[kind], strict=not is_text, builtin_types=() if is_shown else [bytes]
        )
        _check_range(value, kind, node)
        return value


def _check_range(value: Any, kind: str, node: Any) -> None:
    """Raise ValueError or OverflowError for a scalar that has the right type, but does not fit its schema."""
    if kind == "float":
        struct.pack("<f", value)
    elif kind in {"int", "long"}:
        # A date such as 20240101 counts days, and would fail in each consumer.
        if read := LOGICAL_READERS.get(f"{kind}-{node.get('logicalType')}"):
            read(value, node, None)
    elif kind == "enum" and value not in node["symbols"]:
        raise ValueError("unknown symbol")
    elif kind == "fixed" and len(value) != node["size"]:
        raise ValueError("wrong size")


def _rank_branch(branch: tuple[str, Any]) -> int:
    kind, _ = branch
    return _RANKS.get(kind, 0)


def _find_intended(value: object, branches: list[tuple[str, Any]]) -> list[tuple[str, Any]]:
    """Return the records with the name of the value or its class, or else those with exactly its fields."""
    if (fields := _read_fields(value)) is None:
        return []

    records = [(kind, node) for kind, node in branches if kind in RECORDS]
    name = value.name if isinstance(value, NamedRecord) else type(value).__name__

    matches = [(kind, node) for kind, node in records if node["name"] == name]
    if not matches:
        matches = [(kind, node) for kind, node in records if short_name(node["name"]) == short_name(name)]
    if matches:
        return matches

    return [
        (kind, node) for kind, node in records if {field["name"] for field in node["fields"]} == set(fields)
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
