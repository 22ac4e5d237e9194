"""Show a `PROTOBUF_NATIVE` definition, which is a Base64 descriptor, in the notation of a .proto file."""

import base64
import json
from collections.abc import Iterator
from textwrap import indent

from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorSet,
)

from scalable.domain.schemas import Schema

INDENT = "  "
WELL_KNOWN_FOLDER = "google/protobuf/"


def outline_protobuf(schema: Schema) -> str:
    """Return the messages and enums of a valid definition, without options and imported well-known types."""
    definition = json.loads(schema.data)
    root = definition.get("rootFileDescriptorName")
    descriptors = FileDescriptorSet.FromString(base64.b64decode(definition["fileDescriptorSet"]))
    files = {file.name: file for file in descriptors.file}  # Of equal names, only the last was validated.

    blocks = [f"// The values are {definition['rootMessageTypeName']}."]
    # Clients list the files in different orders, which must not look like a change.
    for file in sorted(files.values(), key=lambda file: (file.name != root, file.name)):
        if file.name != root and file.name.startswith(WELL_KNOWN_FOLDER):
            continue
        blocks.append(f"// {file.name}\npackage {file.package};" if file.package else f"// {file.name}")
        blocks += map(_format_message, file.message_type)
        blocks += map(_format_enum, file.enum_type)
    return "\n\n".join(blocks)


def _format_block(heading: str, members: list[str]) -> str:
    return "\n".join([f"{heading} {{", *(indent(member, INDENT) for member in members), "}"])


def _format_enum(enum: EnumDescriptorProto) -> str:
    return _format_block(f"enum {enum.name}", [f"{value.name} = {value.number};" for value in enum.value])


def _format_message(message: DescriptorProto) -> str:
    members = list(_format_fields(message))
    members += [_format_message(nested) for nested in message.nested_type if not nested.options.map_entry]
    members += map(_format_enum, message.enum_type)
    return _format_block(f"message {message.name}", members)


def _format_fields(message: DescriptorProto) -> Iterator[str]:
    # The compiler turns a map into a repeated message, and an optional field into a oneof of its own.
    maps = {nested.name: nested for nested in message.nested_type if nested.options.map_entry}
    oneofs: dict[int, list[str]] = {}

    for field in message.field:
        default = f" [default = {field.default_value}]" if field.HasField("default_value") else ""
        map_entry = maps.get(field.type_name.rpartition(".")[2])
        if map_entry:
            key_and_value = ", ".join(map(_name_type, map_entry.field))
            kind = f"map<{key_and_value}>"
        else:
            kind = _label(field) + _name_type(field)
        line = f"{kind} {field.name} = {field.number}{default};"

        if field.HasField("oneof_index") and not field.proto3_optional:
            oneofs.setdefault(field.oneof_index, []).append(line)
        else:
            yield line

    for index, lines in oneofs.items():
        yield _format_block(f"oneof {message.oneof_decl[index].name}", lines)


def _label(field: FieldDescriptorProto) -> str:
    if field.label == FieldDescriptorProto.LABEL_REPEATED:
        return "repeated "
    if field.label == FieldDescriptorProto.LABEL_REQUIRED:
        return "required "
    return "optional " if field.proto3_optional else ""


def _name_type(field: FieldDescriptorProto) -> str:
    scalar: str = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
    return str(field.type_name).removeprefix(".") or scalar
