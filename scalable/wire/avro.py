"""Decode Avro values with bounded work.

Some Avro types occupy no bytes, and a named type can be used many times. Without these bounds, a short schema
and a short value could expand to billions of objects.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

import avro.schema
from avro.io import BinaryDecoder, DatumReader
from avro.schema import Schema

MAX_EXPANDED_TYPES = 10_000
MAX_DECIMAL_BYTES = 256
STEPS_PER_BYTE = 8


def build_avro_decoder(definition: str) -> Callable[[bytes], Any]:
    # Java's schemas for nested classes have names that the specification forbids.
    schema = avro.schema.parse(definition, validate_enum_symbols=False, validate_names=False)
    types = sum(1 for _ in islice(_expand(schema, ()), MAX_EXPANDED_TYPES + 1))
    if types > MAX_EXPANDED_TYPES:
        raise ValueError(f"the schema expands to more than {MAX_EXPANDED_TYPES} types")

    def decode(value: bytes) -> Any:
        source = io.BytesIO(value)
        result = _Reader(schema, steps=types + STEPS_PER_BYTE * len(value)).read(_Decoder(source))
        if source.tell() != len(value):
            raise ValueError("the value is longer than its schema describes")
        return result

    return decode


def _expand(schema: Schema, enclosing: tuple[int, ...]) -> Iterator[Schema]:
    """Yield each use of a type. A recursive type is not expanded inside itself."""
    yield schema
    if id(schema) not in enclosing:
        for child in _children(schema):
            yield from _expand(child, (*enclosing, id(schema)))


def _children(schema: Schema) -> list[Schema]:
    match schema:
        case avro.schema.RecordSchema():
            return [field.type for field in schema.fields]
        case avro.schema.UnionSchema():
            return list(schema.schemas)
        case avro.schema.ArraySchema():
            return [schema.items]
        case avro.schema.MapSchema():
            return [schema.values]
    return []


class _Reader(DatumReader):
    def __init__(self, schema: Schema, *, steps: int) -> None:
        super().__init__(schema)
        self._steps = steps

    def read_data(self, writers_schema: Schema, readers_schema: Schema, decoder: BinaryDecoder) -> object:
        self._steps -= 1
        if self._steps < 0:
            raise ValueError("the value expands to too many objects")
        # Both schemas are the same. Matching a union's branch against all others would take quadratic time.
        if isinstance(writers_schema, avro.schema.UnionSchema):
            index = decoder.read_long()
            if not 0 <= index < len(writers_schema.schemas):
                raise ValueError(f"the union has no branch {index}")
            branch = writers_schema.schemas[index]
            return self.read_data(branch, branch, decoder)
        return super().read_data(writers_schema, readers_schema, decoder)


class _Decoder(BinaryDecoder):
    def read_decimal_from_fixed(self, precision: int, scale: int, size: int) -> Any:
        if size > MAX_DECIMAL_BYTES:  # The conversion takes quadratic time.
            raise ValueError(f"a decimal is longer than {MAX_DECIMAL_BYTES} bytes")
        return super().read_decimal_from_fixed(precision, scale, size)
