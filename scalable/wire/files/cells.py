"""Give a table's cells the types of a JSON schema.

A binary schema reads "3" as a number while it encodes a row. A JSON schema stores the row as it is, so its
cells are converted here, by the same rules. A cell that does not fit stays text, for the schema to refuse.
"""

import math
from collections.abc import Callable
from functools import partial

import msgspec

from scalable.domain.errors import ValueUnencodable
from scalable.domain.schemas import Schema, SchemaType
from scalable.wire.schemas.numbers import is_unclear_integer
from scalable.wire.schemas.values import build_encoder

# A union takes the first of these that fits.
_TYPES: dict[str, type] = {"boolean": bool, "int": int, "long": int, "double": float, "float": float}


def build_converters(schema: Schema | None) -> dict[str, Callable[[str], object]]:
    """Return a function for each field that is not text."""
    if schema is None or schema.type is not SchemaType.JSON:
        return {}
    try:
        build_encoder(schema)
    except ValueUnencodable:  # The caller reports this when it encodes the first row.
        return {}

    from scalable.wire.schemas.avro.definitions import RECORDS, Definition

    definition = Definition(schema.data.decode())
    root_kind, root = definition.resolve(definition.root)

    converters: dict[str, Callable[[str], object]] = {}
    for field in root["fields"] if root_kind in RECORDS else []:
        union = field["type"] if isinstance(field["type"], list) else [field["type"]]
        branches = dict(map(definition.resolve, union))
        if "string" in branches and "logicalType" not in branches["string"]:
            continue

        types = [python_type for kind, python_type in _TYPES.items() if kind in branches]
        symbols = frozenset(branches.get("enum", {}).get("symbols", ()))
        converters[field["name"]] = partial(_convert, types, symbols, "null" in branches)
    return converters


def _convert(types: list[type], symbols: frozenset[str], is_nullable: bool, cell: str) -> object:
    if cell in symbols:
        return cell

    for python_type in types:
        if python_type is int and is_unclear_integer(cell):
            continue
        try:
            value: object = msgspec.convert(cell, python_type, strict=False)
        except msgspec.ValidationError:
            continue
        if not isinstance(value, float) or math.isfinite(value):
            return value
    return None if is_nullable and not cell else cell
