"""Collect the columns of many batches without an object per record, for columnar readers such as Arrow."""

import sys
from array import array

from scalable.domain.errors import BatchInvalid
from scalable.wire.records.batch import HAS_PROPERTIES, NULL_LENGTH, decompress
from scalable.wire.records.header import NO_SEQUENCE, BatchHeader, Mode, check_block


class PackedColumns:
    """Records in the order of their sub-blocks. A column that a batch lacks has zeros.

    `keys`, `values` and `properties` are concatenated. Their content and the positions are not validated.
    """

    def __init__(self) -> None:
        self.positions = array("H")
        self.event_times_ms = array("q")
        self.sequence_deltas = array("I")

        self.key_lengths = array("H")
        self.value_lengths = array("I")
        self.property_lengths = array("I")

        self.keys = bytearray()
        self.values = bytearray()
        self.properties = bytearray()

    def add(self, header: BatchHeader, batch: bytes) -> None:
        """Append a batch's records. After BatchInvalid, the columns are unusable."""
        start = header.size
        for entry in header.buckets:
            stored = batch[start : start + entry.stored_bytes]
            check_block(entry, stored)
            self._add_block(header, entry.count, memoryview(decompress(stored, entry, header.codec)))
            start += entry.stored_bytes

    def _add_block(self, header: BatchHeader, count: int, block: memoryview) -> None:
        if not block or block[0] & ~HAS_PROPERTIES:
            raise BatchInvalid(problem="a sub-block has unknown flags")

        has_properties = bool(block[0])
        columns = (
            (self.positions, True),
            (self.event_times_ms, True),
            (self.value_lengths, True),
            (self.sequence_deltas, header.first_sequence != NO_SEQUENCE),
            (self.key_lengths, header.mode is Mode.KEYED),
            (self.property_lengths, has_properties),
        )

        offset = 1
        for column, is_present in columns:
            size = count * column.itemsize
            if not is_present:
                column.frombytes(bytes(size))
                continue

            if offset + size > len(block):
                raise BatchInvalid(problem="a sub-block is shorter than its columns")
            numbers = array(column.typecode, bytes(block[offset : offset + size]))
            if sys.byteorder == "little":
                numbers.byteswap()
            column.extend(numbers)
            offset += size

        value_bytes = sum(self.value_lengths[-count:])
        if value_bytes >= NULL_LENGTH:  # Null values have no bytes.
            value_bytes -= NULL_LENGTH * self.value_lengths[-count:].count(NULL_LENGTH)
        property_bytes = sum(self.property_lengths[-count:]) if has_properties else 0

        keys_end = offset + sum(self.key_lengths[-count:])
        values_end = keys_end + value_bytes
        if values_end + property_bytes != len(block):
            raise BatchInvalid(problem="the size of a sub-block does not match its declared lengths")

        self.keys += block[offset:keys_end]
        self.values += block[keys_end:values_end]
        self.properties += block[values_end:]
