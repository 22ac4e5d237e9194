"""Compare two versions of a Protobuf message. A value has only the numbers of its fields, not their names."""

from collections.abc import Iterator
from typing import Any

from google.protobuf.descriptor_pb2 import FieldDescriptorProto

_SAME_ENCODING = (
    {"int32", "int64", "uint32", "uint64", "bool", "enum"},
    {"sint32", "sint64"},
    {"fixed32", "sfixed32"},
    {"fixed64", "sfixed64"},
    {"string", "bytes"},
)
"""The types that Protobuf declares compatible with each other."""


def compare_messages(*, reader: Any, writer: Any) -> Iterator[str]:
    """Yield what the reader would lose or misread, also in the messages within. Both are descriptors."""
    pairs = [(reader, writer)]
    seen = set(pairs)
    for expected, written in pairs:  # The loop adds the pairs of nested messages.
        for field in expected.fields:
            for problem in _compare_field(field, written):
                yield f"the field {field.full_name} {problem}"

            source = written.fields_by_number.get(field.number)
            if source and field.message_type and source.message_type:
                nested_pair = field.message_type, source.message_type
                if nested_pair not in seen:
                    seen.add(nested_pair)
                    pairs.append(nested_pair)

        for oneof in expected.oneofs:
            sources = [written.fields_by_number.get(field.number) for field in oneof.fields]
            # The writer sets at most one field of each of its own oneofs.
            independent_sources = {source.containing_oneof or source for source in sources if source}
            if len(independent_sources) > 1:
                yield f"the oneof {oneof.full_name} would keep only one of several written fields"


def _compare_field(field: Any, written: Any) -> Iterator[str]:
    source = written.fields_by_number.get(field.number)
    if field.is_required and not (source and source.is_required):
        yield "is required, but is not always written"

    written_number = written.fields_by_name.get(field.name, field).number
    if written_number != field.number:
        yield f"is written as number {written_number}, but read as number {field.number}"
    if source is None:
        return

    written_type = _name_type(source)
    read_type = _name_type(field)
    has_same_encoding = any({written_type, read_type} <= types for types in _SAME_ENCODING)
    if written_type != read_type and not has_same_encoding:
        yield f"is written as {written_type}, but read as {read_type}"
    if source.is_repeated and not field.is_repeated:
        yield "is written as repeated, but read as one value"

    if source.enum_type and field.enum_type:
        for symbol in source.enum_type.values:
            if field.enum_type.values_by_name.get(symbol.name, symbol).number != symbol.number:
                yield f"has another number for {symbol.name}"


def _name_type(field: Any) -> str:
    return str(FieldDescriptorProto.Type.Name(field.type)).removeprefix("TYPE_").lower()
