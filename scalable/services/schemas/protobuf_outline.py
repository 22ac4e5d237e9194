"""Show a `PROTOBUF_NATIVE` definition, which is a Base64 descriptor, in the notation of a .proto file."""

import base64
import json
from collections.abc import Iterable, Iterator, Mapping

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorSet,
)

from scalable.domain.schemas import Schema

INDENT = "  "
WELL_KNOWN_FOLDER = "google/protobuf/"
MAX_EXPANSION = 4
"""How many times longer than its definition an outline may be. A usual outline is shorter."""


def outline_protobuf(schema: Schema) -> str | None:
    """Return the messages and enums of a valid definition, without options and imported well-known types.

    Return None if the outline is too long. Any producer can write a definition that nests deeply, or in which
    thousands of maps repeat one long type name.
    """
    lines = []
    free_characters = MAX_EXPANSION * len(schema.data)
    for line in _format_files(schema):
        free_characters -= len(line) + 1
        if free_characters < 0:
            return None
        lines.append(line)
    return "\n".join(lines)


def _format_files(schema: Schema) -> Iterator[str]:
    definition = json.loads(schema.data)
    root = definition.get("rootFileDescriptorName")
    descriptors = FileDescriptorSet.FromString(base64.b64decode(definition["fileDescriptorSet"]))
    files = {file.name: file for file in descriptors.file}  # Of equal names, only the last was validated.

    yield f"// The values are {definition['rootMessageTypeName']}."
    # Clients list the files in different orders, which must not look like a change.
    for file in sorted(files.values(), key=lambda file: (file.name != root, file.name)):
        if file.name != root and file.name.startswith(WELL_KNOWN_FOLDER):
            continue

        yield ""
        yield f"// {file.name}"
        if file.package:
            yield f"package {file.package};"

        for block in (*map(_format_message, file.message_type), *map(_format_enum, file.enum_type)):
            yield ""
            yield from block


def _format_block(heading: str, lines: Iterable[str]) -> Iterator[str]:
    yield f"{heading} {{"
    for line in lines:
        yield INDENT + line
    yield "}"


def _format_enum(enum: EnumDescriptorProto) -> Iterator[str]:
    return _format_block(f"enum {enum.name}", (f"{value.name} = {value.number};" for value in enum.value))


def _format_message(message: DescriptorProto) -> Iterator[str]:
    return _format_block(f"message {message.name}", _format_members(message))


def _format_members(message: DescriptorProto) -> Iterator[str]:
    # The compiler turns a map into a repeated message, and an optional field into a oneof of its own.
    maps = {nested.name: nested for nested in message.nested_type if nested.options.map_entry}
    oneofs: dict[int, list[FieldDescriptorProto]] = {}

    for field in message.field:
        if field.HasField("oneof_index") and not field.proto3_optional:
            oneofs.setdefault(field.oneof_index, []).append(field)
        else:
            yield _format_field(field, maps)

    for index, fields in oneofs.items():
        lines = (_format_field(field, maps) for field in fields)
        yield from _format_block(f"oneof {message.oneof_decl[index].name}", lines)

    for nested in message.nested_type:
        if not nested.options.map_entry:
            yield from _format_message(nested)
    for enum in message.enum_type:
        yield from _format_enum(enum)


def _format_field(field: FieldDescriptorProto, maps: Mapping[str, DescriptorProto]) -> str:
    if map_entry := maps.get(field.type_name.rpartition(".")[2]):
        key_and_value = ", ".join(map(_name_type, map_entry.field))
        kind = f"map<{key_and_value}>"
    else:
        kind = _label(field) + _name_type(field)

    default = f" [default = {field.default_value}]" if field.HasField("default_value") else ""
    return f"{kind} {field.name} = {field.number}{default};"


def _label(field: FieldDescriptorProto) -> str:
    if field.label == FieldDescriptorProto.LABEL_REPEATED:
        return "repeated "
    if field.label == FieldDescriptorProto.LABEL_REQUIRED:
        return "required "
    return "optional " if field.proto3_optional else ""


def _name_type(field: FieldDescriptorProto) -> str:
    scalar: str = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
    return str(field.type_name).removeprefix(".") or scalar
