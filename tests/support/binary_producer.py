"""Build Pulsar's entries, and send them with a `RawClient`."""

import zlib
from collections.abc import Callable, Sequence
from compression import zstd
from typing import Any

import cramjam

from scalable.pulsar.protocol import commands
from scalable.pulsar.protocol.commands import Compression
from scalable.pulsar.protocol.frames import SIZE
from scalable.pulsar.protocol.records import join_entry
from tests.support.binary import RawClient

COMPRESSORS: dict[int, Callable[[bytes], Any]] = {
    Compression.NONE: bytes,
    Compression.LZ4: lambda plain: cramjam.lz4.compress_block(plain, store_size=False),
    Compression.ZLIB: zlib.compress,
    Compression.ZSTD: zstd.compress,
    Compression.SNAPPY: cramjam.snappy.compress_raw,
}


def single_entry(plain: bytes, sequence_id: int = 0, **fields: Any) -> bytes:
    """Return an entry. `fields` are those of MessageMetadata."""
    defaults: dict[str, Any] = {
        "producer_name": "raw",
        "publish_time": 1_000,
        "uncompressed_size": len(plain),
    }
    metadata = commands.MessageMetadata(sequence_id=sequence_id, **defaults | fields)
    return join_entry(metadata, bytes(COMPRESSORS[metadata.compression](plain)))


def batch_entry(messages: Sequence[tuple[str | None, bytes]], sequence_id: int = 0, **fields: Any) -> bytes:
    """Return an entry with (key, value) pairs, whose sequence ids count up from `sequence_id`."""
    parts = []
    for number, (key, value) in enumerate(messages, start=sequence_id):
        head = commands.SingleMessageMetadata(payload_size=len(value), sequence_id=number)
        if key is not None:
            head.partition_key = key
        parts += [SIZE.pack(len(encoded := head.SerializeToString())), encoded, value]
    return single_entry(b"".join(parts), sequence_id, num_messages_in_batch=len(messages), **fields)


def producer_command(topic: str, **fields: Any) -> commands.Producer:
    return commands.Producer(topic=topic, **{"producer_id": 1, "request_id": 1} | fields)


def open_producer(client: RawClient, topic: str, **fields: Any) -> commands.ProducerSuccess:
    return client.request(producer_command(topic, **fields), commands.ProducerSuccess)


def send_command(sequence_id: int = 0, **fields: Any) -> commands.Send:
    return commands.Send(sequence_id=sequence_id, **{"producer_id": 1} | fields)


def send(client: RawClient, entry: bytes, sequence_id: int = 0, **fields: Any) -> commands.MessageId:
    """Send an entry and return the id in its receipt."""
    receipt = client.request(send_command(sequence_id, **fields), commands.SendReceipt, entry)
    assert receipt.sequence_id == sequence_id
    return receipt.message_id
