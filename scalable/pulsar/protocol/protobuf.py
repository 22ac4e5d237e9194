"""Declare Protocol Buffers messages as annotated classes, without `protoc` or generated code.

`message` replaces a class with the one that the protobuf library builds from its fields. Type checkers keep
seeing the declaration, so they check field names and require the required fields.
"""

from collections.abc import Iterator, Sequence
from inspect import get_annotations
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple, Self, TypeVar, dataclass_transform, get_args, get_origin

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import EDITION_2023, FeatureSet, FieldDescriptorProto, FileDescriptorProto
from google.protobuf.message import DecodeError

# All integers and enums have the same encoding as int64. A handler must therefore expect any 64-bit value.
_SCALARS = {
    int: FieldDescriptorProto.TYPE_INT64,
    bool: FieldDescriptorProto.TYPE_BOOL,
    str: FieldDescriptorProto.TYPE_STRING,
    bytes: FieldDescriptorProto.TYPE_BYTES,
}
_pool = descriptor_pool.DescriptorPool()


class Field(NamedTuple):
    number: int
    is_required: bool = False
    default: int | None = None


def required(number: int) -> Any:
    """Declare a field that the sender must set, even to zero. Java rejects a message without it."""
    return Field(number, is_required=True)


def optional(number: int, *, default: int | None = None) -> Any:
    """Declare an optional or repeated field. `HasField` tells whether an optional one is set."""
    return Field(number, default=default)


@dataclass_transform(kw_only_default=True, field_specifiers=(required,))
class Message:
    """The base of a declaration. At run time, the declared class is not its subclass."""

    if TYPE_CHECKING:

        @classmethod
        def FromString(cls, data: bytes | memoryview) -> Self: ...  # noqa: N802
        def ParseFromString(self, data: bytes | memoryview) -> int: ...  # noqa: N802
        def SerializeToString(self) -> bytes: ...  # noqa: N802
        def MergeFromString(self, data: bytes) -> int: ...  # noqa: N802
        def DiscardUnknownFields(self) -> None: ...  # noqa: N802
        def IsInitialized(self) -> bool: ...  # noqa: N802
        def HasField(self, name: str) -> bool: ...  # noqa: N802


M = TypeVar("M", bound=Message)


def message(declaration: type[M]) -> type[M]:
    kinds = get_annotations(declaration)
    fields = {name: (kind, getattr(declaration, name)) for name, kind in kinds.items()}
    built: type[M] = build_class(declaration.__name__, fields)
    return built


def build_class(name: str, fields: dict[str, tuple[Any, Field]]) -> Any:
    # Unlike proto2, an edition rejects text that is not UTF-8 instead of returning it as bytes.
    file = FileDescriptorProto(name=name, syntax="editions", edition=EDITION_2023)
    file.options.features.repeated_field_encoding = FeatureSet.EXPANDED

    message_proto = file.message_type.add(name=name)
    for field_name, (annotation, field) in fields.items():
        field_proto = message_proto.field.add(name=field_name, number=field.number)
        if get_origin(annotation) is Sequence:
            field_proto.label = FieldDescriptorProto.LABEL_REPEATED
            (kind,) = get_args(annotation)
        else:
            field_proto.label = FieldDescriptorProto.LABEL_OPTIONAL
            kind = annotation

        if field.is_required:
            field_proto.options.features.field_presence = FeatureSet.LEGACY_REQUIRED
        if field.default is not None:
            field_proto.default_value = str(field.default).lower()

        field_proto.type = _SCALARS.get(kind, FieldDescriptorProto.TYPE_MESSAGE)
        if kind not in _SCALARS:  # Each message has a file of its own, with the same name.
            field_proto.type_name = f".{kind.__name__}"
            if kind.__name__ not in file.dependency:
                file.dependency.append(kind.__name__)

    _pool.Add(file)
    return message_factory.GetMessageClass(_pool.FindMessageTypeByName(name))


# Counting fields

_VARINT = 0
_LENGTH_DELIMITED = 2
_FIXED_BYTES_BY_WIRE_TYPE = {1: 8, 5: 4}
_MAX_VARINT_BYTES = 10


def has_more_fields(kind: Any, encoded: bytes, limit: int) -> bool:
    """Count the fields of a message at all depths, without building it. Raises DecodeError.

    The library has no such limit, and allocates about 64 bytes for a list item of two bytes.
    """
    numbers = _walk_fields(kind.DESCRIPTOR, memoryview(encoded))
    return next(islice(numbers, limit, None), None) is not None


def _walk_fields(descriptor: Any, data: memoryview) -> Iterator[int]:
    position = 0
    while position < len(data):
        tag, position = _read_varint(data, position)
        number, wire_type = divmod(tag, 8)
        yield number

        if wire_type == _VARINT:
            _, position = _read_varint(data, position)
        elif wire_type == _LENGTH_DELIMITED:
            size_bytes, start = _read_varint(data, position)
            position = start + size_bytes
            field = descriptor.fields_by_number.get(number)
            if field and field.message_type:
                yield from _walk_fields(field.message_type, data[start:position])
        else:
            position += _FIXED_BYTES_BY_WIRE_TYPE.get(wire_type, 0)


def _read_varint(data: memoryview, start: int) -> tuple[int, int]:
    """Return an unsigned 64-bit number and the position after it."""
    value = 0
    for index, byte in enumerate(data[start : start + _MAX_VARINT_BYTES]):
        value |= (byte & 0x7F) << (7 * index)
        if byte < 0x80:
            return value % 2**64, start + index + 1
    raise DecodeError("A number has no end.")
