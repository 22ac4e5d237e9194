"""Encode Avro values, or name the field that does not fit.

On its own, fastavro drops unknown fields, and writes numbers that are out of range.
"""

import dataclasses
import io
import math
import struct
from collections.abc import Callable, Mapping
from datetime import date, datetime, time
from decimal import Context, Decimal, Inexact, InvalidOperation
from enum import Enum, auto
from itertools import starmap
from typing import Annotated, Any, NamedTuple
from uuid import UUID

import fastavro
import msgspec
from fastavro.read import LOGICAL_READERS

from scalable.wire.schemas.avro.classes import NamedRecord, short_name
from scalable.wire.schemas.avro.definitions import RECORDS, Definition
from scalable.wire.schemas.numbers import is_unclear_integer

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
_PLAIN_TYPES = {"string": str, "boolean": bool, "int": int, "long": int, "double": float, "bytes": bytes}
"""A value of exactly this class needs no conversion."""
_INTEGER_BOUNDS = {"int": 2**31, "long": 2**63}
_RANKS = {kind: rank for rank, kind in enumerate(_TYPES)}
"""A union takes the branch that changes a value least."""
LOGICAL_TYPES: dict[str, Any] = {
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


Convert = Callable[[Any], object]
"""Returns a value as fastavro takes it, or raises `_Mismatch`."""


class _Mismatch(ValueError):
    """Each enclosing value adds its part to `path`, so that only an error pays for it."""

    def __init__(self, problem: str, path: str = "") -> None:
        super().__init__(problem)
        self.problem = problem
        self.path = path

    def __str__(self) -> str:
        subject = f"the field {self.path.removeprefix('.')}" if self.path else "the value"
        return f"{subject} {self.problem}"


class AvroEncoder:
    """Prepares a function for each type of a schema. The checks and `encode` raise ValueError."""

    def __init__(self, definition: str, form: Form) -> None:
        self._definition = Definition(definition)
        self._form = form
        self._records: dict[str, Convert] = {}
        self._convert = self._build(self._definition.root)

    def check(self, value: object) -> object:
        """Return the value as fastavro takes it."""
        return self._convert(value)

    def encode(self, value: object) -> bytes:
        target = io.BytesIO()
        fastavro.schemaless_writer(target, self._definition.root, self._convert(value))
        return target.getvalue()

    def build_field_check(self, name: str, types: list[Any]) -> Callable[[object], None]:
        """Return the check of one field, which has any of these types."""
        convert = self._build(types if len(types) > 1 else types[0])

        def check(value: object) -> None:
            try:
                convert(value)
            except _Mismatch as error:
                error.path = f".{name}{error.path}"
                raise

        return check

    def _build(self, node: Any) -> Convert:
        kind, node = self._definition.resolve(node)
        if kind == "union":
            return self._build_union(node)
        if kind in RECORDS:
            return self._records.get(node["name"]) or self._build_record(kind, node)
        if kind == "array":
            return _build_array(self._build(node["items"]), node)
        if kind == "map":
            return _build_map(self._build(node["values"]), node)
        return self._build_scalar(kind, node)

    def _build_record(self, kind: str, node: Any) -> Convert:
        fields = {field["name"]: field for field in node["fields"]}
        names = fields.keys()
        optional_names = {name for name, field in fields.items() if _is_optional(field)}
        allows_others = self._form is Form.JSON

        def convert(value: Any) -> object:
            values = value if type(value) is dict else _read_fields(value)
            if values is None:
                raise _Mismatch(f"must be {_describe(kind, node)}")
            if not allows_others and not values.keys() <= names:
                raise _Mismatch("is not in the schema", f".{min(values.keys() - names)}")

            converted = {}
            try:
                for name, convert_field in converters:
                    if name in values:
                        converted[name] = convert_field(values[name])
                    elif name not in optional_names:
                        raise _Mismatch("is missing")
            except _Mismatch as error:
                error.path = f".{name}{error.path}"
                raise
            return converted

        self._records[node["name"]] = convert  # A field can refer to it.
        converters = [(name, self._build(field["type"])) for name, field in fields.items()]
        return convert

    def _build_union(self, union: list[Any]) -> Convert:
        """The function returns the name of the branch for a value, and the value as that branch takes it.

        The first branch that fits wins. But if the value's name or fields point to some of several records,
        only those are tried, and exactly one must fit.
        """
        types = sorted(map(self._definition.resolve, union), key=_rank_branch)
        branches = [
            _Branch(node.get("name", kind), kind, node, self._build(node or kind)) for kind, node in types
        ]
        # Most unions are optional values, and should not pay for an error from their null branch.
        other_branches = [branch for branch in branches if branch.kind != "null" or branch.node]
        is_nullable = "null" in union
        has_alternatives = bool(self._definition.alternatives) and self._form is not Form.JSON

        def convert(value: Any) -> object:
            if value is None and is_nullable:
                return "null", None

            intended_branches = _find_intended(value, branches) if has_alternatives else None
            candidates = intended_branches or (branches if isinstance(value, Enum) else other_branches)
            fitting: dict[str, object] = {}
            nested_error = None  # An error within the value says more than "must be one of these types".
            for name, _, _, convert_branch in candidates:
                try:
                    fitting[name] = convert_branch(value)
                except _Mismatch as error:
                    nested_error = nested_error or (error if error.path else None)
                if fitting and not intended_branches:
                    break

            if len(fitting) > 1:
                raise _Mismatch(f"could be {' or '.join(fitting)}. Only a class of that name can select one")
            if fitting:
                return fitting.popitem()
            if value == "" and self._form is Form.SHOWN and is_nullable:  # An empty cell of a CSV file
                return None
            raise nested_error or _Mismatch("must be " + " or ".join(starmap(_describe, types)))

        return convert

    def _build_scalar(self, kind: str, node: Any) -> Convert:
        plain_type: Any = None if "logicalType" in node else _PLAIN_TYPES.get(kind)
        bound = _INTEGER_BOUNDS.get(kind)
        takes_fractions = plain_type is float and self._form is not Form.PYTHON

        def convert(value: Any) -> object:
            if type(value) is plain_type and (bound is None or -bound <= value < bound):
                return value
            if takes_fractions and type(value) is Decimal and math.isfinite(number := float(value)):
                return number

            try:
                if kind in _TYPES:
                    return self._convert_scalar(value.value if isinstance(value, Enum) else value, kind, node)
            except ValueError, ArithmeticError, msgspec.ValidationError:
                pass  # `suppress` is too slow for every cell of a table.
            raise _Mismatch(f"must be {_describe(kind, node)}")

        return convert

    def _convert_scalar(self, value: Any, kind: str, node: Any) -> object:
        """Raises ValueError, ArithmeticError or ValidationError if the value does not fit."""
        logical_type = node.get("logicalType")
        if self._form is Form.JSON and (logical_type or _TYPES[kind] is bytes or "java-class" in node):
            return value

        if logical_type == "decimal":
            context = Context(node["precision"], traps=[Inexact, InvalidOperation])
            last_place = Decimal(1).scaleb(-node.get("scale", 0))
            return Decimal(str(value)).quantize(last_place, context=context)
        if logical_type in LOGICAL_TYPES and kind != "fixed" and type(value) is not int:
            return msgspec.convert(value, LOGICAL_TYPES[logical_type])

        # JSON's fractions are parsed as decimals. A decimal from Python must not silently become a float.
        if isinstance(value, Decimal):
            if self._form is Form.PYTHON:
                raise ValueError
            value = float(value)
            if math.isinf(value):
                raise OverflowError

        is_shown = self._form is Form.SHOWN
        is_text = is_shown and isinstance(value, str) and kind != "null"
        if is_text and kind in _INTEGER_BOUNDS and is_unclear_integer(value):
            raise ValueError

        value = msgspec.convert(
            value, _TYPES[kind], strict=not is_text, builtin_types=() if is_shown else [bytes]
        )
        _check_range(value, kind, node)
        return value


class _Branch(NamedTuple):
    name: str
    kind: str
    node: Any
    convert: Convert


def _build_array(convert_item: Convert, node: Any) -> Convert:
    def convert(value: Any) -> object:
        if not isinstance(value, (list, tuple)):
            raise _Mismatch(f"must be {_describe('array', node)}")

        converted: list[object] = []
        try:
            for item in value:
                converted.append(convert_item(item))  # noqa: PERF401
        except _Mismatch as error:
            error.path = f"[{len(converted)}]{error.path}"
            raise
        return converted

    return convert


def _build_map(convert_item: Convert, node: Any) -> Convert:
    def convert(value: Any) -> object:
        if not isinstance(value, Mapping):
            raise _Mismatch(f"must be {_describe('map', node)}")

        converted = {}
        try:
            for key, item in value.items():
                converted[key] = convert_item(item)
        except _Mismatch as error:
            error.path = f".{key}{error.path}"
            raise
        return converted

    return convert


def _is_optional(field: Any) -> bool:
    return "default" in field or (isinstance(field["type"], list) and "null" in field["type"])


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


def _find_intended(value: object, branches: list[_Branch]) -> list[_Branch]:
    """Return the records with the name of the value or its class, or else those with exactly its fields."""
    records = [branch for branch in branches if branch.kind in RECORDS]
    if not records or (fields := _read_fields(value)) is None:
        return []

    name = value.name if isinstance(value, NamedRecord) else type(value).__name__
    return (
        [record for record in records if record.name == name]
        or [record for record in records if short_name(record.name) == short_name(name)]
        or [record for record in records if {field["name"] for field in record.node["fields"]} == set(fields)]
    )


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
            return "a timestamp with a time zone, such as 2026-03-14T09:30:00Z"
        case "local-timestamp-millis" | "local-timestamp-micros":
            return "a timestamp without a time zone, such as 2026-03-14T09:30:00"
        case "date":
            return "a date, such as 2026-03-14"
        case "time-millis" | "time-micros":
            return "a time, such as 09:30:00"
        case name:
            return f"{'an' if name in {'int', 'array'} else 'a'} {name}"
