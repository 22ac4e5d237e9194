"""Batches that are corrupt in a chosen way."""

import struct

import pytest
from crc32c import crc32c

from scalable.domain.errors import BatchInvalid
from scalable.wire.records.batch import Record, check_batch, decode_batch, decode_header, encode_batch

CRC = struct.Struct(">I")
MESSAGES = 3


def corrupt_batch() -> bytes:
    """Build an undecodable batch with valid checksums."""
    good = encode_batch([Record(None, b"lost", number, 0) for number in range(MESSAGES)], published_at_ms=0)
    size = decode_header(good).size
    body = b"\xff" * (len(good) - size)
    head = good[: size - 2 * CRC.size] + CRC.pack(crc32c(body))
    batch = head + CRC.pack(crc32c(head)) + body
    check_batch(batch)
    with pytest.raises(BatchInvalid):
        decode_batch(batch)
    return batch
