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
        self.positions, self.event_times_ms, self.sequence_deltas = array("H"), array("q"), array("I")

        self.key_lengths, self.value_lengths, self.property_lengths = array("H"), array("I"), array("I")

        self.keys, self.values, self.properties = bytearray(), bytearray(), bytearray()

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

        offset = 1
        for column, is_present in (
            (self.positions, True),
            (self.event_times_ms, True),
            (self.value_lengths, True),
            (self.sequence_deltas, header.first_sequence != NO_SEQUENCE),
            (self.key_lengths, header.mode is Mode.KEYED),
            (self.property_lengths, block[0]),
        ):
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

        if (value_bytes := sum(self.value_lengths[-count:])) >= NULL_LENGTH:
            value_bytes -= NULL_LENGTH * self.value_lengths[-count:].count(NULL_LENGTH)

        keys_end = offset + sum(self.key_lengths[-count:])
        values_end = keys_end + value_bytes
        if len(block) - values_end != (sum(self.property_lengths[-count:]) if block[0] else 0):
            raise BatchInvalid(problem="the size of a sub-block does not match its declared lengths")

        self.keys += block[offset:keys_end]
        self.values += block[keys_end:values_end]
        self.properties += block[values_end:]
