"""Decode Avro values with bounded work.

Some Avro types occupy no bytes, so a short value could expand to billions of objects. A deeply nested one
would overflow the stack of fastavro's native code. A first pass therefore checks the value's structure.
"""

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
_WIDTHS = {"null": 0, "boolean": 1, "float": 4, "double": 8, "string": None, "bytes": None}
_MAX_LONG_BYTES = 10
_TOO_LARGE = "the value expands to too many objects"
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

    check = _Checker(writer, resolution).check

    def decode(value: bytes) -> Any:
        if len(value) <= max_checked_bytes:
            check(value)

        source = io.BytesIO(value)
        if resolution:
            result = resolution.read(source)
        else:
            result = fastavro.schemaless_reader(source, writer.root, None)

        if source.tell() != len(value):
            raise ValueError("the value is longer than its schema describes")
        return result

    return decode


def build_choice_reader(definition: Definition) -> Callable[[bytes], list[int]]:
    """The function lists the index of each union branch and enum symbol in a value. Raises ValueError."""
    return _Checker(definition).check


class _Walk:
    """What one value may still expand to, and the choices that it has made."""

    __slots__ = ("choices", "records_left", "steps_left")

    def __init__(self, steps: int) -> None:
        self.steps_left = steps
        self.records_left: float = MAX_RECORDS
        self.choices: list[int] = []


_Skip = Callable[[bytes, int, _Walk], int]
"""Returns the offset after the part of a value that starts at an offset. Raises IndexError at its end."""


class _Checker:
    """Prepares a function for each type of a schema, which walks over a value without building it.

    Every part of a value costs a step, which the function of its enclosing type pays.
    """

    def __init__(self, definition: Definition, resolution: Resolution | None = None) -> None:
        self._definition = definition
        self._has_labels = resolution is not None
        self._default_costs = resolution.default_costs if resolution else {}
        self._records: dict[str, _Skip] = {}
        self._skip = self._build(definition.root)

    def check(self, value: bytes) -> list[int]:
        """Return a value's choices. Raises ValueError if it is malformed or expands too far."""
        walk = _Walk(self._definition.expanded_types - 1 + STEPS_PER_BYTE * len(value))
        try:
            self._skip(value, 0, walk)
        except IndexError:
            raise ValueError(_TOO_SHORT) from None
        return walk.choices

    def _build(self, node: Any) -> _Skip:
        kind, node = self._definition.resolve(node)
        if kind in {"int", "long"}:
            return _skip_long
        if kind in RECORDS:
            return self._records.get(node["name"]) or self._build_record(node)
        if kind == "union":
            # `Resolution` wraps each branch in a record.
            return _build_union(list(map(self._build, node)), records=self._has_labels and is_choice(node))
        if kind == "enum":
            return _build_enum(len(node["symbols"]))
        if kind == "array":
            return _build_blocks([self._build(node["items"])])
        if kind == "map":
            return _build_blocks([self._build("string"), self._build(node["values"])])
        return _build_bytes(node["size"] if kind == "fixed" else _WIDTHS[kind], node)

    def _build_record(self, node: Any) -> _Skip:
        records = 1 + self._default_costs.get(node["name"], 0)
        steps = len(node["fields"])

        def skip(value: bytes, offset: int, walk: _Walk) -> int:
            walk.records_left -= records
            walk.steps_left -= steps
            if steps and (walk.steps_left < 0 or walk.records_left < 0):
                raise ValueError(_TOO_LARGE)

            for skip_field in fields:
                offset = skip_field(value, offset, walk)
            return offset

        self._records[node["name"]] = skip  # A field can refer to it.
        fields = [self._build(field["type"]) for field in node["fields"]]
        return skip


def _build_union(branches: Sequence[_Skip], *, records: int) -> _Skip:
    def skip(value: bytes, offset: int, walk: _Walk) -> int:
        index, offset = _choose(value, offset, walk, len(branches))
        walk.records_left -= records
        walk.steps_left -= 1
        if walk.steps_left < 0 or walk.records_left < 0:
            raise ValueError(_TOO_LARGE)
        return branches[index](value, offset, walk)

    return skip


def _build_enum(symbols: int) -> _Skip:
    return lambda value, offset, walk: _choose(value, offset, walk, symbols)[1]


def _build_blocks(parts: Sequence[_Skip]) -> _Skip:
    def skip(value: bytes, offset: int, walk: _Walk) -> int:
        while True:
            count, offset = _read_long(value, offset)
            if not count:
                return offset
            if count < 0:  # The block's size follows.
                offset = _skip_long(value, offset, walk)

            for _ in range(abs(count)):
                for skip_part in parts:
                    walk.steps_left -= 1
                    if walk.steps_left < 0 or walk.records_left < 0:
                        raise ValueError(_TOO_LARGE)
                    offset = skip_part(value, offset, walk)

    return skip


def _build_bytes(width: int | None, node: Any) -> _Skip:
    """Without a `width`, the size precedes the bytes."""
    is_decimal = node.get("logicalType") == "decimal"

    def skip(value: bytes, offset: int, _: _Walk) -> int:
        if width is not None:
            size = width
        elif (byte := value[offset]) & 0x81:
            size, offset = _read_long(value, offset)
        else:  # A short text, whose size is one positive byte
            size = byte >> 1
            offset += 1

        end = offset + size
        if size < 0 or end > len(value):
            raise ValueError(_TOO_SHORT)
        if is_decimal:
            check_decimal(value[offset:end], node)
        return end

    return skip


def _choose(value: bytes, offset: int, walk: _Walk, count: int) -> tuple[int, int]:
    index, offset = _read_long(value, offset)
    if not 0 <= index < count:
        raise ValueError(f"a union or an enum has no index {index}")
    walk.choices.append(index)
    return index, offset


def _skip_long(value: bytes, offset: int, _: _Walk) -> int:
    last = offset
    while value[last] >= 0x80:
        last += 1
        if last - offset == _MAX_LONG_BYTES:
            raise ValueError(_TOO_SHORT)
    return last + 1


def _read_long(value: bytes, offset: int) -> tuple[int, int]:
    """Read a zigzag-encoded number. Each of its bytes has seven bits, and a flag that another follows."""
    number = shift = 0
    while (byte := value[offset]) >= 0x80:
        number |= (byte & 0x7F) << shift
        shift += 7
        offset += 1
        if shift == 7 * _MAX_LONG_BYTES:
            raise ValueError(_TOO_SHORT)

    number |= byte << shift
    return (number >> 1) ^ -(number & 1), offset + 1
