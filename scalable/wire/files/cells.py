"""Fit a table's cells to the fields of a schema.

A binary schema reads "3" as a number while it encodes a row, so a number only needs JSON's notation. A JSON
schema stores the row as it is, and allows any value of a logical type, because programs write those in many
ways. Its cells are therefore checked and converted here, by Avro's rules. A cell that does not fit a plain
type stays text, for the schema to refuse.
"""

import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from scalable.domain.errors import ValueUnencodable
from scalable.domain.schemas import Schema, SchemaType
from scalable.wire.files.messages import Remedy
from scalable.wire.files.numbers import BadCell, Notation
from scalable.wire.schemas.numbers import is_unclear_integer
from scalable.wire.schemas.values import build_encoder, load_protobuf

if TYPE_CHECKING:  # Only a topic with a schema needs the `schemas` extra.
    from scalable.wire.schemas.avro.definitions import Definition

# A union takes the first of these that fits.
_TYPES: dict[str, type] = {"boolean": bool, "int": int, "long": int, "double": float, "float": float}
_PROTOBUF_WRAPPERS = frozenset(
    f"google.protobuf.{name}Value" for name in ("Double", "Float", "Int32", "Int64", "UInt32", "UInt64")
)


class Converter(NamedTuple):
    """`convert` raises BadCell."""

    column: str
    convert: Callable[[str], object]
    reads_numbers: bool


def build_converters(schema: Schema | None, columns: Sequence[str], notation: Notation) -> list[Converter]:
    """Return a converter for each column that is not text. Raises BadCell for one that is no field."""
    if schema is None or schema.type not in {SchemaType.JSON, SchemaType.AVRO, SchemaType.PROTOBUF_NATIVE}:
        return []
    try:
        build_encoder(schema)
    except ValueUnencodable:  # The caller reports this when it encodes the first row.
        return []

    if schema.type is SchemaType.PROTOBUF_NATIVE:
        return _build_for_protobuf(load_protobuf(schema).DESCRIPTOR, columns, notation)
    return _build_for_avro(schema, columns, notation)


def _build_for_protobuf(message: Any, columns: Sequence[str], notation: Notation) -> list[Converter]:
    fields = {name: field for field in message.fields for name in (field.name, field.json_name)}

    converters = []
    for column in filter(fields.__contains__, columns):
        field = fields[column]
        if field.message_type and field.message_type.full_name in _PROTOBUF_WRAPPERS:
            field = field.message_type.fields_by_name["value"]

        if field.cpp_type in {field.CPPTYPE_DOUBLE, field.CPPTYPE_FLOAT}:
            converters.append(Converter(column, notation.read_number, True))
        elif field.CPPTYPE_INT32 <= field.cpp_type <= field.CPPTYPE_UINT64:
            converters.append(Converter(column, notation.read_integer, True))
    return converters


def _build_for_avro(schema: Schema, columns: Sequence[str], notation: Notation) -> list[Converter]:
    from scalable.wire.schemas.avro.definitions import Definition
    from scalable.wire.schemas.avro.encoding import AvroEncoder, Form

    text = schema.data.decode()
    definition = Definition(text)
    checker = AvroEncoder(text, Form.SHOWN) if schema.type is SchemaType.JSON else None

    converters = []
    for column, types in _find_types(definition, columns).items():
        branches = [definition.resolve(node) for node in types]
        if any(kind == "string" and not _has_own_notation(kind, node) for kind, node in branches):
            continue

        read_number = _choose_number_reader(branches, notation)
        is_text = any(kind == "string" and node.get("logicalType") != "uuid" for kind, node in branches)
        read: Callable[[str], str] = read_number or str.strip
        if is_text and read_number is None:  # Such as Hive's varchar, whose spaces are its own.
            read = str

        if checker is None:
            converters.append(Converter(column, read, read_number is not None))
            continue

        needs_check = any(_has_own_notation(kind, node) for kind, node in branches)
        check = checker.build_field_check(column, types) if needs_check else None
        converters.append(Converter(column, _build_for_json(branches, read, check), read_number is not None))
    return converters


def _find_types(definition: Definition, columns: Sequence[str]) -> dict[str, list[Any]]:
    """Return the types that each column can have. The root can be a record, a map or a union of them."""
    from scalable.wire.schemas.avro.definitions import RECORDS

    fields: dict[str, list[Any]] = {}
    map_values: list[Any] = []
    for kind, node in map(definition.resolve, _list_branches(definition.root)):
        if kind == "map":
            map_values = _list_branches(node["values"])
        for field in node["fields"] if kind in RECORDS else []:
            fields.setdefault(field["name"], []).extend(_list_branches(field["type"]))

    unknown = [column for column in columns if column not in fields]
    if fields and unknown and not map_values:
        problem = f"The column {unknown[0][:100]!r} is not in the schema, whose fields are"
        raise BadCell(
            f"does not match the topic's schema. {problem} {', '.join(fields)[:500]}", Remedy.COLUMNS
        )
    return {column: types for column in columns if (types := fields.get(column, map_values))}


def _list_branches(node: Any) -> list[Any]:
    if isinstance(node, list):
        return [branch for member in node for branch in _list_branches(member)]
    return [node]


def _has_own_notation(kind: str, node: Any) -> bool:
    return kind in {"bytes", "fixed"} or "logicalType" in node or _is_decimal(node)


def _is_decimal(node: Any) -> bool:
    return bool(node.get("logicalType") == "decimal" or node.get("java-class") == "java.math.BigDecimal")


def _choose_number_reader(branches: list[tuple[str, Any]], notation: Notation) -> Callable[[str], str] | None:
    from scalable.wire.schemas.avro.encoding import LOGICAL_TYPES

    if any(_TYPES.get(kind) is float or _is_decimal(node) for kind, node in branches):
        return notation.read_number
    if any(
        _TYPES.get(kind) is int and node.get("logicalType") not in LOGICAL_TYPES for kind, node in branches
    ):
        return notation.read_integer
    return None


def _build_for_json(
    branches: list[tuple[str, Any]], read: Callable[[str], str], check: Callable[[str], None] | None
) -> Callable[[str], object]:
    from scalable.wire.schemas.avro.encoding import LOGICAL_TYPES

    kinds = {kind for kind, node in branches if node.get("logicalType") not in LOGICAL_TYPES}
    types = [python_type for kind, python_type in _TYPES.items() if kind in kinds]
    symbols = {symbol for kind, node in branches if kind == "enum" for symbol in node["symbols"]}
    is_nullable = "null" in kinds

    def convert(cell: str) -> object:
        text = read(cell)
        if not text and is_nullable:
            return None
        if check:
            try:
                check(text)
            except ValueError as error:
                raise BadCell(f"does not match the topic's schema: {error}") from error
        return text if text in symbols else _convert(types, text)

    def convert_directly(cell: str) -> object:
        """Most fields have one type, which most cells fit."""
        try:
            return decode(read(cell))
        except msgspec.DecodeError:
            return convert(cell)

    if len(types) != 1 or check or symbols:
        return convert
    decode: Callable[[str], object] = msgspec.json.Decoder(types[0]).decode
    return convert_directly


def _convert(types: list[type], text: str) -> object:
    for python_type in types:
        if python_type is int and is_unclear_integer(text):
            continue
        try:
            value: object = msgspec.convert(text, python_type, strict=False)
        except msgspec.ValidationError:
            continue
        if not isinstance(value, float) or math.isfinite(value):
            return value
    return text
