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

from scalable.wire.avro.definitions import RECORDS, Definition

MAX_DECIMAL_BYTES = 256
MAX_DECIMAL_SCALE = 1_000
STEPS_PER_BYTE = 8
MAX_RECORDS = 2_000_000
"""Each becomes a dict of about 200 bytes, even if it occupies none in the value."""
_WIDTHS = {"null": 0, "boolean": 1, "float": 4, "double": 8}
_TOO_SHORT = "the value is shorter than its schema describes"


def build_avro_decoder(
    written: str, expected: str | None = None, *, max_checked_bytes: int = maxsize
) -> Callable[[bytes], Any]:
    """Read values of the definition `written`, and resolve them to `expected`.

    Only a process whose time and memory are limited may leave larger values unchecked, which is faster.
    """
    writer, reader = Definition(written), None
    if expected not in (None, written):
        (own := Definition(str(expected))).accept_names(writer)
        reader = own.root

    def decode(value: bytes) -> Any:
        if len(value) <= max_checked_bytes:
            _Checker(writer, value).skip(writer.root)
        source = io.BytesIO(value)
        result = fastavro.schemaless_reader(source, writer.root, reader)
        if source.tell() != len(value):
            raise ValueError("the value is longer than its schema describes")
        if reader is None:
            return result
        # fastavro inserts a default as it is: a date stays a number, and all values would share one list.
        fastavro.schemaless_writer(resolved := io.BytesIO(), reader, result)
        return fastavro.schemaless_reader(io.BytesIO(resolved.getvalue()), reader, None)

    return decode


def read_choices(definition: Definition, value: bytes) -> list[int]:
    """Return the index of each union branch and enum symbol in a value. Raises ValueError."""
    (checker := _Checker(definition, value)).skip(definition.root)
    return checker.choices


class _Checker:
    def __init__(self, definition: Definition, value: bytes) -> None:
        self._resolve, self._value, self._offset = definition.resolve, value, 0
        self._steps = definition.expanded_types + STEPS_PER_BYTE * len(value)
        self._records = MAX_RECORDS
        self.choices: list[int] = []

    def skip(self, node: Any) -> None:
        self._steps -= 1
        if self._steps < 0 or self._records < 0:
            raise ValueError("the value expands to too many objects")
        kind, node = self._resolve(node)
        if kind in {"int", "long"}:
            self._read_long()
        elif kind in {"string", "bytes"}:
            self._skip_bytes(self._read_long(), node)
        elif kind in RECORDS:
            self._records -= 1
            for field in node["fields"]:
                self.skip(field["type"])
        elif kind == "union":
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
        # The conversion takes quadratic time, and the JSON form has a digit for each place.
        is_decimal = node.get("logicalType") == "decimal"
        if is_decimal and (size > MAX_DECIMAL_BYTES or node.get("scale", 0) > MAX_DECIMAL_SCALE):
            raise ValueError(f"a decimal has over {MAX_DECIMAL_BYTES} bytes or {MAX_DECIMAL_SCALE} places")
        start, self._offset = self._offset, self._offset + size
        if is_decimal:
            digits = str(abs(int.from_bytes(self._value[start : self._offset], signed=True)))
            if len(digits) > node["precision"]:  # fastavro would round it.
                raise ValueError("a decimal has more digits than its precision")

    def _choose(self, choices: Sequence[Any]) -> Any:
        if not 0 <= (index := self._read_long()) < len(choices):
            raise ValueError(f"a union or an enum has no index {index}")
        self.choices.append(index)
        return choices[index]

    def _read_long(self) -> int:
        number = 0
        for index, byte in enumerate(self._value[self._offset : self._offset + 10]):
            number |= (byte & 0x7F) << 7 * index
            if byte < 0x80:
                self._offset += index + 1
                return number >> 1 ^ -(number & 1)
        raise ValueError(_TOO_SHORT)
