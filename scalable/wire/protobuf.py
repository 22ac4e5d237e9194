"""Decode Protobuf values with bounded work, although their writer also chose their type.

An empty message takes two bytes, but the parser reserves memory for all its fields. The conversion to a dict
copies a field's name for each use, and parses the content of each `Any`. So the cost of both steps is
estimated before they run.
"""

from __future__ import annotations

from collections.abc import Callable, MutableSequence
from contextlib import suppress
from functools import cache
from typing import Any

from google.protobuf.empty_pb2 import Empty
from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass
from google.protobuf.unknown_fields import UnknownFieldSet

MIN_BUDGET_BYTES = 16 * 1024 * 1024
MAX_BUDGET_BYTES = 512 * 1024 * 1024
MAX_EXPANSION = 4_096
MESSAGE_BYTES = 128
FIELD_BYTES = 16


def build_protobuf_decoder(root: Any, *, checked: bool) -> Callable[[bytes], Any]:
    """Only a process whose time and memory are limited may leave values unchecked, which is faster."""
    estimate = cache(_estimate_bytes)

    def decode(value: bytes) -> Any:
        message = _Checker(estimate, len(value)).parse(root, value) if checked else root.FromString(value)
        return MessageToDict(
            message, preserving_proto_field_name=True, descriptor_pool=root.DESCRIPTOR.file.pool
        )

    return decode


def _estimate_bytes(kind: Any) -> int:
    """Return the cost of an empty message. A well-known type is shown with its defaults."""
    if kind.GetOptions().message_set_wire_format:
        raise ValueError("the MessageSet format is not supported")
    defaults = (len(str(each.default_value)) for each in kind.fields if each.has_default_value)
    size_bytes = MESSAGE_BYTES + FIELD_BYTES * len(kind.fields) + sum(defaults)
    if kind.GetOptions().map_entry:  # The parser creates a missing value.
        size_bytes += sum(_estimate_bytes(each.message_type) for each in kind.fields if each.message_type)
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
        if fields and kind.full_name == "google.protobuf.Any":
            with suppress(KeyError):  # The conversion reports an unknown type.
                packed = kind.file.pool.FindMessageTypeByName(message.type_url.split("/")[-1])
                self.parse(GetMessageClass(packed), message.value)
        for field, value in fields:
            self._charge(len(field.full_name))
            if field.message_type and field.message_type.GetOptions().map_entry:
                self._check_items(field.message_type.fields_by_name["value"], value.values())
            else:
                self._check_items(field, value if isinstance(value, MutableSequence) else [value])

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
