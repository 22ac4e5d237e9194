"""Convert Protobuf values to and from their JSON form.

Decoding takes bounded work, although the writer of a value also chose its type.
An empty message takes two bytes, but the parser reserves memory for all its fields. The conversion to a dict
copies a field's name for each use, and parses the content of each `Any`. So the cost of both steps is
estimated before they run.
"""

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
    if message.ByteSize() != size_bytes:
        return True

    for any_message in _find_any_messages(message):
        payload_class = _find_class(root, any_message.type_url)
        if payload_class and has_unknown_fields(payload_class, any_message.value):
            return True
    return False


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

        for any_message in _find_any_messages(message):
            if payload_class := _find_class(self._root, any_message.type_url):
                payload = payload_class.FromString(any_message.value)
                self.replace_unknown(payload, convert)
                any_message.value = payload.SerializePartialToString()
            else:
                any_message.value = convert(any_message.value)


def _find_class(neighbour: Any, type_url: str) -> Any:
    """Look up a type in the schema of another message or class."""
    type_name = type_url.split("/")[-1]
    with suppress(KeyError):
        return GetMessageClass(neighbour.DESCRIPTOR.file.pool.FindMessageTypeByName(type_name))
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

    defaults = (len(str(field.default_value)) for field in kind.fields if field.has_default_value)
    size_bytes = MESSAGE_BYTES + FIELD_BYTES * len(kind.fields) + sum(defaults)
    size_bytes += sum(_estimate_zero_bytes(field) for field in kind.fields if not field.has_presence)
    if kind.GetOptions().map_entry:  # The parser creates a missing value.
        size_bytes += sum(_estimate_bytes(field.message_type) for field in kind.fields if field.message_type)
    return size_bytes


def _estimate_zero_bytes(field: Any) -> int:
    """Return the cost of showing a field that the value omits because it is zero or empty."""
    size_bytes = DICT_ENTRY_BYTES + len(field.name)
    if enum := field.enum_type:
        size_bytes += len(enum.full_name) + len(enum.values[0].name)
    return size_bytes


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
        message = message_type.FromString(value)
        self._check_conversion(message)
        return message

    def _check_parsing(self, kind: Any, content: Any) -> None:
        """`content` is an encoded message, or the fields of a group."""
        self._charge(self._estimate(kind))
        if isinstance(content, bytes):
            self._charge(len(content))
            content = UnknownFieldSet(Empty.FromString(content))

        self._charge(FIELD_BYTES * len(content))
        for encoded_field in content:
            if isinstance(encoded_field.data, int):
                continue
            field = _find_field(kind, encoded_field.field_number)
            if field and field.message_type:
                self._check_parsing(field.message_type, encoded_field.data)

    def _check_conversion(self, message: Any) -> None:
        kind = message.DESCRIPTOR
        fields = message.ListFields()
        self._charge(len(kind.full_name) + len(kind.file.name))

        if fields and kind.full_name == ANY:
            payload_class = _find_class(message, message.type_url)
            if payload_class:
                self.parse(payload_class, message.value)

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
