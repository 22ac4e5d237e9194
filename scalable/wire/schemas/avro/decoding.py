"""Decode Avro values with bounded work.

Some Avro types occupy no bytes, so a short value could expand to billions of objects. A deeply nested one
would overflow the stack of fastavro's native code. A first pass therefore checks the value's structure.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Sequence
from sys import maxsize
from typing import Any

import fastavro

from scalable.wire.schemas.avro.definitions import RECORDS, Definition, check_decimal, is_choice
from scalable.wire.schemas.avro.resolution import Resolution

STEPS_PER_BYTE = 8
MAX_RECORDS = 2_000_000
"""Each becomes a dict of about 200 bytes, even if it occupies none in the value."""
_WIDTHS = {"null": 0, "boolean": 1, "float": 4, "double": 8}
_TOO_SHORT = "the value is shorter than its schema describes"


def build_avro_decoder(
    written: str, expected: str | None = None, *, max_checked_bytes: int = maxsize
) -> Callable[[bytes], Any]:
    """Read values of the definition `written`, and resolve them to `expected`.

    With `expected`, a record that shares a union with another is a `NamedRecord`.
    Only a process whose time and memory are limited may leave larger values unchecked, which is faster.
    """
    writer = Definition(written)
    resolution = None
    if expected is not None and (expected != written or writer.alternatives):
        resolution = Resolution(writer=writer, reader=Definition(expected))

    def decode(value: bytes) -> Any:
        if len(value) <= max_checked_bytes:
            _Checker(writer, value, resolution).skip(writer.root)

        source = io.BytesIO(value)
        if resolution:
            result = resolution.read(source)
        else:
            result = fastavro.schemaless_reader(source, writer.root, None)

        if source.tell() != len(value):
            raise ValueError("the value is longer than its schema describes")
        return result

    return decode


def read_choices(definition: Definition, value: bytes) -> list[int]:
    """Return the index of each union branch and enum symbol in a value. Raises ValueError."""
    checker = _Checker(definition, value)
    checker.skip(definition.root)
    return checker.choices


class _Checker:
    """Walks over a value without building it. Raises ValueError if it is malformed or expands too far."""

    def __init__(self, definition: Definition, value: bytes, resolution: Resolution | None = None) -> None:
        self._resolve = definition.resolve
        self._value = value
        self._offset = 0

        self._steps_left = definition.expanded_types + STEPS_PER_BYTE * len(value)
        self._records_left: float = MAX_RECORDS
        self._has_labels = resolution is not None
        self._default_costs = resolution.default_costs if resolution else {}
        self.choices: list[int] = []

    def skip(self, node: Any) -> None:
        self._steps_left -= 1
        if self._steps_left < 0 or self._records_left < 0:
            raise ValueError("the value expands to too many objects")

        kind, node = self._resolve(node)
        if kind in {"int", "long"}:
            self._read_long()
        elif kind in {"string", "bytes"}:
            self._skip_bytes(self._read_long(), node)
        elif kind in RECORDS:
            self._records_left -= 1 + self._default_costs.get(node["name"], 0)
            for field in node["fields"]:
                self.skip(field["type"])
        elif kind == "union":
            if self._has_labels and is_choice(node):  # `Resolution` wraps each branch in a record.
                self._records_left -= 1
            self.skip(self._choose(node))
        elif kind == "enum":
            self._choose(node["symbols"])
        elif kind in {"array", "map"}:
            self._skip_blocks([node["items"]] if kind == "array" else ["string", node["values"]])
        else:
            self._skip_bytes(node["size"] if kind == "fixed" else _WIDTHS[kind], node)

    def _skip_blocks(self, parts: Sequence[Any]) -> None:
        while count := self._read_long():
            if count < 0:  # The block's size follows.
                self._read_long()
            for _ in range(abs(count)):
                for part in parts:
                    self.skip(part)

    def _skip_bytes(self, size: int, node: Any) -> None:
        if not 0 <= size <= len(self._value) - self._offset:
            raise ValueError(_TOO_SHORT)

        start = self._offset
        self._offset += size
        if node.get("logicalType") == "decimal":
            check_decimal(self._value[start : self._offset], node)

    def _choose(self, choices: Sequence[Any]) -> Any:
        index = self._read_long()
        if not 0 <= index < len(choices):
            raise ValueError(f"a union or an enum has no index {index}")
        self.choices.append(index)
        return choices[index]

    def _read_long(self) -> int:
        """Read a zigzag-encoded number. Each of its bytes has seven bits, and a flag that another follows."""
        number = 0
        for index, byte in enumerate(self._value[self._offset : self._offset + 10]):
            number |= (byte & 0x7F) << (7 * index)
            if byte < 0x80:
                self._offset += index + 1
                return (number >> 1) ^ -(number & 1)
        raise ValueError(_TOO_SHORT)
