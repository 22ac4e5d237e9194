"""Convert Protobuf values to and from their JSON form.

Decoding takes bounded work, although the writer of a value also chose its type.
An empty message takes two bytes, but the parser reserves memory for all its fields. The conversion to a dict
copies a field's name for each use, and parses the content of each `Any`. So the cost of both steps is
estimated before they run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, MutableSequence
from contextlib import suppress
from functools import cache
from itertools import starmap
from typing import Any

from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.empty_pb2 import Empty
from google.protobuf.json_format import MessageToDict, Parse
from google.protobuf.message_factory import GetMessageClass, GetMessages
from google.protobuf.unknown_fields import UnknownFieldSet

MIN_BUDGET_BYTES = 16 * 1024 * 1024
MAX_BUDGET_BYTES = 512 * 1024 * 1024
MAX_EXPANSION = 4_096
MESSAGE_BYTES = 128
FIELD_BYTES = 16
DICT_ENTRY_BYTES = 128
ANY = "google.protobuf.Any"


def build_protobuf_decoder(root: Any, *, checked: bool) -> Callable[[bytes], Any]:
    """Only a process whose time and memory are limited may leave values unchecked, which is faster."""
    estimate = cache(_estimate_bytes)
    types: Any = _PackedTypes(root)

    def decode(value: bytes) -> Any:
        message = _Checker(estimate, len(value)).parse(root, value) if checked else root.FromString(value)
        types.replace_unknown(message, lambda payload: _UNKNOWN(valueBase64=payload).SerializeToString())
        return MessageToDict(
            message,
            always_print_fields_with_no_presence=True,
            preserving_proto_field_name=True,
            descriptor_pool=types,
        )

    return decode


def build_protobuf_encoder(root: Any) -> Callable[[bytes], bytes]:
    types: Any = _PackedTypes(root)

    def encode(text: bytes) -> bytes:
        message = Parse(text, root(), descriptor_pool=types)
        types.replace_unknown(message, lambda wrapped: _UNKNOWN.FromString(wrapped).valueBase64)
        return bytes(message.SerializeToString())

    return encode


def has_unknown_fields(root: Any, value: bytes) -> bool:
    """Return whether a value has fields that its JSON form omits."""
    message = root.FromString(value)
    size_bytes = message.ByteSize()
    message.DiscardUnknownFields()
    return message.ByteSize() != size_bytes or any(
        has_unknown_fields(packed, each.value)
        for each in _find_any_messages(message)
        if (packed := _find_class(root, each.type_url))
    )


# Any


def _define_unknown_type() -> Any:
    file = FileDescriptorProto(name="unknown.proto", syntax="proto3")
    file.message_type.add(name="UnknownType").field.add(name="valueBase64", number=1, type="TYPE_BYTES")
    return GetMessages([file], pool=DescriptorPool())["UnknownType"]


_UNKNOWN = _define_unknown_type()


class _PackedTypes:
    """Tells `json_format` the type of each `Any`, in place of the schema's descriptor pool.

    The library fails the whole value if the schema lacks one of these types. Such a payload is therefore
    wrapped in an `UnknownType`, which gives it the form `{"@type": URL, "valueBase64": BYTES}`.
    """

    def __init__(self, root: Any) -> None:
        self._root = root
        self._has_any = _find_class(root, ANY) is not None

    def FindMessageTypeByName(self, name: str) -> Any:  # noqa: N802 - Protobuf names the method
        return (_find_class(self._root, name) or _UNKNOWN).DESCRIPTOR

    def replace_unknown(self, message: Any, convert: Callable[[bytes], bytes]) -> None:
        """Convert each payload of an unknown type, also inside the payloads of known types."""
        if not self._has_any:
            return
        for each in _find_any_messages(message):
            if packed := _find_class(self._root, each.type_url):
                self.replace_unknown(payload := packed.FromString(each.value), convert)
                each.value = payload.SerializePartialToString()
            else:
                each.value = convert(each.value)


def _find_class(neighbour: Any, type_url: str) -> Any:
    """Look up a type in the schema of another message or class."""
    with suppress(KeyError):
        return GetMessageClass(neighbour.DESCRIPTOR.file.pool.FindMessageTypeByName(type_url.split("/")[-1]))
    return None


def _find_any_messages(message: Any) -> Iterator[Any]:
    fields = message.ListFields()
    if fields and message.DESCRIPTOR.full_name == ANY:
        yield message
        return

    for field, items in starmap(_list_items, fields):
        if field.message_type:
            for item in items:
                yield from _find_any_messages(item)


def _list_items(field: Any, value: Any) -> tuple[Any, Any]:
    """Return the descriptor and the values of a single field, a repeated field or a map's values."""
    if field.message_type and field.message_type.GetOptions().map_entry:
        return field.message_type.fields_by_name["value"], value.values()
    return field, value if isinstance(value, MutableSequence) else [value]


# Cost


def _estimate_bytes(kind: Any) -> int:
    """Return the cost of an empty message. A well-known type is shown with its defaults."""
    if kind.GetOptions().message_set_wire_format:
        raise ValueError("the MessageSet format is not supported")

    defaults = (len(str(each.default_value)) for each in kind.fields if each.has_default_value)
    size_bytes = MESSAGE_BYTES + FIELD_BYTES * len(kind.fields) + sum(defaults)
    size_bytes += sum(_estimate_zero_bytes(each) for each in kind.fields if not each.has_presence)
    if kind.GetOptions().map_entry:  # The parser creates a missing value.
        size_bytes += sum(_estimate_bytes(each.message_type) for each in kind.fields if each.message_type)
    return size_bytes


def _estimate_zero_bytes(field: Any) -> int:
    """Return the cost of showing a field that the value omits because it is zero or empty."""
    enum = field.enum_type
    return (
        DICT_ENTRY_BYTES + len(field.name) + (len(enum.full_name) + len(enum.values[0].name) if enum else 0)
    )


def _find_field(kind: Any, number: int) -> Any:
    with suppress(KeyError):
        return kind.fields_by_number.get(number) or kind.file.pool.FindExtensionByNumber(kind, number)
    return None


class _Checker:
    def __init__(self, estimate: Callable[[Any], int], value_bytes: int) -> None:
        self._estimate = estimate
        self._room_bytes = min(MIN_BUDGET_BYTES + MAX_EXPANSION * value_bytes, MAX_BUDGET_BYTES)

    def parse(self, message_type: Any, value: bytes) -> Any:
        self._check_parsing(message_type.DESCRIPTOR, value)
        self._check_conversion(message := message_type.FromString(value))
        return message

    def _check_parsing(self, kind: Any, content: Any) -> None:
        """`content` is an encoded message, or the fields of a group."""
        self._charge(self._estimate(kind))
        if isinstance(content, bytes):
            self._charge(len(content))
            content = UnknownFieldSet(Empty.FromString(content))

        self._charge(FIELD_BYTES * len(content))
        for each in content:
            field = not isinstance(each.data, int) and _find_field(kind, each.field_number)
            if field and field.message_type:
                self._check_parsing(field.message_type, each.data)

    def _check_conversion(self, message: Any) -> None:
        kind, fields = message.DESCRIPTOR, message.ListFields()
        self._charge(len(kind.full_name) + len(kind.file.name))
        if fields and kind.full_name == ANY and (packed := _find_class(message, message.type_url)):
            self.parse(packed, message.value)

        for field, value in fields:
            self._charge(len(field.full_name))
            self._check_items(*_list_items(field, value))

    def _check_items(self, field: Any, items: Any) -> None:
        if field.message_type:
            for item in items:
                self._check_conversion(item)
        elif enum := field.enum_type:
            for symbol in map(enum.values_by_number.get, items):
                self._charge(len(enum.full_name) + (len(symbol.name) if symbol else 0))

    def _charge(self, size_bytes: int) -> None:
        self._room_bytes -= size_bytes
        if self._room_bytes < 0:
            raise ValueError("the value expands to too much memory")
