"""Convert the entries of Pulsar's producers to records and batches, and a record to an entry."""

import struct
import zlib
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from compression import zstd
from contextlib import suppress
from operator import lt
from typing import NamedTuple

import cramjam
from crc32c import crc32c
from django.conf import settings
from google.protobuf.message import DecodeError
from msgspec.structs import replace

from scalable.domain.errors import BatchInvalid, BatchTooLarge, FeatureUnsupported, TooManyProperties
from scalable.domain.keyspace import key_hash, segment_hash
from scalable.pulsar.protocol.commands import (
    Compression,
    Encryption,
    KeyValue,
    MessageMetadata,
    SingleMessageMetadata,
)
from scalable.pulsar.protocol.frames import SIZE
from scalable.pulsar.protocol.protobuf import Message, has_more_fields
from scalable.wire.records import reserved
from scalable.wire.records.batch import (
    MAX_PROPERTIES,
    MAX_RECORDS,
    NO_SEQUENCE,
    TOO_MANY_PROPERTIES,
    Codec,
    Record,
    encode_batch,
)
from scalable.wire.records.header import (
    BATCH_OVERHEAD_BYTES,
    MAX_UNBATCHED_RECORDS,
    MAX_UNCOMPRESSED_BYTES,
    BatchAttributes,
    BatchHeader,
    decode_header,
)
from scalable.wire.records.validation import PROPERTY_OVERHEAD_BYTES

CHECKSUM_MARK = b"\x0e\x01"
SCHEMA_VERSION_BYTES = 8
RECORD_COST_BYTES = 256
"""Transcoding a record costs about as much time as this many bytes of its value."""
_NO_PROPERTIES: dict[str, str] = {}
MAX_BUNDLE_BYTES = MAX_UNBATCHED_RECORDS * RECORD_COST_BYTES
"""Limits the single messages of a batch. A consumer that takes one at a time reads them all for each."""
MAX_ENTRY_PROPERTIES = MAX_UNCOMPRESSED_BYTES // PROPERTY_OVERHEAD_BYTES
"""Includes repeated names, which the validation of the converted batches would not see."""
MAX_METADATA_FIELDS = 4 * MAX_PROPERTIES
"""A property takes three fields: the pair, its name and its value."""
SMALL_METADATA_BYTES = 128 * 1024
"""Metadata up to this size takes only a few megabytes to parse, whatever it contains."""


class BatchKind(NamedTuple):
    """What single messages must have in common to share a batch."""

    first_sequence: int
    publish_time_ms: int
    schema_version: bytes
    compression: int


class SentEntry(NamedTuple):
    """An entry whose payload is still as the producer sent it."""

    metadata: MessageMetadata
    encoded_metadata: bytes
    payload: bytes
    checksum: int

    @property
    def is_batch(self) -> bool:
        return self.metadata.HasField("num_messages_in_batch")

    @property
    def cost_bytes(self) -> int:
        size_bytes = len(self.encoded_metadata) + max(len(self.payload), self.metadata.uncompressed_size)
        return size_bytes + max(0, self.metadata.num_messages_in_batch) * RECORD_COST_BYTES

    def classify(self, position: int) -> BatchKind | None:
        """Return the kind of batch that can have this entry at `position`, or None if it must be alone."""
        metadata = self.metadata
        first_sequence = metadata.sequence_id - position
        if self.is_batch or metadata.deliver_at_time or metadata.encryption_keys or first_sequence < 0:
            return None
        return BatchKind(first_sequence, metadata.publish_time, metadata.schema_version, metadata.compression)


def split_entry(data: bytes) -> SentEntry:
    """Like `parse_entry`, but raise FeatureUnsupported for what a producer may not send here."""
    entry = parse_entry(data)
    _check_supported(entry.metadata)
    return entry


def parse_entry(data: bytes) -> SentEntry:
    """Verify an entry and decode its metadata. Raises BatchInvalid."""
    has_checksum = data.startswith(CHECKSUM_MARK)
    start = len(CHECKSUM_MARK) + SIZE.size if has_checksum else 0
    checksum = crc32c(memoryview(data)[start:])
    if has_checksum and checksum != int.from_bytes(data[len(CHECKSUM_MARK) : start]):
        raise BatchInvalid(problem="its checksum does not match")

    end = start + SIZE.size + int.from_bytes(data[start : start + SIZE.size])
    if end > len(data):
        raise BatchInvalid(problem="its metadata is truncated")

    encoded = data[start + SIZE.size : end]
    try:
        if len(encoded) > SMALL_METADATA_BYTES:
            _check_field_count(MessageMetadata, encoded)
        metadata = MessageMetadata.FromString(encoded)
    except DecodeError as error:
        raise BatchInvalid(problem="its metadata is malformed, or has text that is not UTF-8") from error
    return SentEntry(metadata, encoded, data[end:], checksum)


def _check_field_count(kind: type[Message], encoded: bytes) -> None:
    if has_more_fields(kind, encoded, MAX_METADATA_FIELDS):
        raise TooManyProperties(problem=TOO_MANY_PROPERTIES)


def _check_supported(metadata: MessageMetadata) -> None:
    if metadata.num_chunks_from_msg > 1:
        remedy = "Turn chunking off, and keep messages within SCALABLE_MAX_MESSAGE_BYTES."
        raise FeatureUnsupported(feature="chunked messages", remedy=remedy)
    if metadata.replicate_to:
        remedy = "Configure replication for the whole topic."
        raise FeatureUnsupported(feature="replication clusters of a message", remedy=remedy)
    if metadata.schema_id:
        raise FeatureUnsupported(feature="external schema registries", remedy="Use a built-in schema type.")
    if metadata.HasField("marker_type"):
        raise FeatureUnsupported(feature="markers of Pulsar's brokers", remedy="Send only messages.")


# Records


class RecordReader:
    """Opens entries, and returns their messages as records.

    If the node `routes` the records, an ordering key replaces the key. Otherwise the client has chosen the
    segment by the key.
    """

    def __init__(self, *, routes: bool) -> None:
        self._routes = routes

    def read(self, entry: SentEntry) -> list[Record]:
        """Open an entry. An encrypted one becomes a single record. Raises BatchInvalid or BatchTooLarge."""
        metadata = entry.metadata
        try:
            if metadata.encryption_keys:
                return [self._encrypted_record(entry)]
            plain = _decompress(metadata, entry.payload)
            if entry.is_batch:
                records = self._split_batch(plain, metadata.num_messages_in_batch)
            else:
                records = [self._record(metadata, plain)]
        except (DecodeError, struct.error) as error:
            raise BatchInvalid(problem="a message is malformed, or has text that is not UTF-8") from error

        # A batch stores sequence ids only if they ascend, and span less than 2**32.
        ids = [record.sequence for record in records]
        fits_in_batch = ids[0] >= 0 and 0 <= ids[-1] - ids[0] < 2**32 and all(map(lt, ids, ids[1:]))
        if not fits_in_batch:
            return [replace(record, sequence=NO_SEQUENCE) for record in records]
        return records

    def read_single(self, entry: SentEntry) -> Record:
        """A faster `read` for an entry that can share a batch."""
        return self._record(entry.metadata, _decompress(entry.metadata, entry.payload))

    def _split_batch(self, plain: bytes, count: int) -> list[Record]:
        if not 1 <= count <= MAX_RECORDS:
            raise BatchInvalid(problem=f"it has {count} messages, but must have 1 to {MAX_RECORDS}")

        fields = SingleMessageMetadata(payload_size=0)
        parse = fields.ParseFromString
        read_size = SIZE.unpack_from

        records = []
        property_count = 0
        end = 0
        for _ in range(count):
            # A message is the size of its metadata, the metadata, and its value from `start` to `end`.
            (metadata_bytes,) = read_size(plain, end)
            metadata_start = end + SIZE.size
            start = metadata_start + metadata_bytes
            if metadata_bytes > SMALL_METADATA_BYTES:
                _check_field_count(SingleMessageMetadata, plain[metadata_start:start])
            parse(plain[metadata_start:start])

            end = start + fields.payload_size
            if not start <= end <= len(plain):
                raise BatchInvalid(problem="a message is truncated")
            record = self._record(fields, plain[start:end])
            records.append(record)

            if record.properties:
                property_count += len(fields.properties)
                if property_count > MAX_ENTRY_PROPERTIES:
                    raise TooManyProperties(problem=f"it has more than {MAX_ENTRY_PROPERTIES} properties")

        if end != len(plain):
            raise BatchInvalid(problem="it is longer than its messages")
        return records

    def _record(self, fields: MessageMetadata | SingleMessageMetadata, value: bytes) -> Record:
        key: str | None = fields.partition_key
        if not key and (fields.null_partition_key or not fields.HasField("partition_key")):
            key = None

        properties = _NO_PROPERTIES
        if fields.properties or fields.ordering_key or fields.partition_key_b64_encoded:
            properties = {pair.key: pair.value for pair in fields.properties}
            if fields.partition_key_b64_encoded:
                properties[reserved.KEY_IS_BASE64] = "true"
            if fields.ordering_key:
                ordering_key, key_properties = reserved.join_keys(key, fields.ordering_key)
                properties |= key_properties
                if self._routes:
                    key = ordering_key

        return Record(
            key, None if fields.null_value else value, fields.sequence_id, fields.event_time, properties
        )

    def _encrypted_record(self, entry: SentEntry) -> Record:
        encryption = Encryption.FromString(entry.encoded_metadata)
        encryption.DiscardUnknownFields()
        encoded = b64encode(encryption.SerializeToString()).decode() if encryption.IsInitialized() else ""

        record = self._record(entry.metadata, entry.payload)
        properties = {**record.properties, reserved.ENCRYPTION: encoded}
        if read_encryption(properties) is None:
            raise BatchInvalid(problem="its encryption metadata is invalid")

        sequence = max(record.sequence, NO_SEQUENCE)
        return replace(record, value=entry.payload, sequence=sequence, properties=properties)


def _decompress(metadata: MessageMetadata, payload: bytes) -> bytes:
    codec = metadata.compression
    size_bytes = metadata.uncompressed_size
    if codec == Compression.NONE:
        return payload

    limit_bytes = settings.SCALABLE_MAX_MESSAGE_BYTES + BATCH_OVERHEAD_BYTES
    if not 0 <= size_bytes <= limit_bytes:
        raise BatchTooLarge(size_bytes=size_bytes, limit_bytes=limit_bytes)

    try:
        # One byte more than declared shows that the size is wrong.
        plain = _inflate(codec, payload, size_bytes + 1) if size_bytes else b""
    except (zlib.error, zstd.ZstdError, cramjam.DecompressionError) as error:
        raise BatchInvalid(problem=f"it cannot be decompressed: {error}") from error

    if len(plain) != size_bytes:
        raise BatchInvalid(problem="its uncompressed size differs from the declared one")
    return plain


def _inflate(codec: int, payload: bytes, max_bytes: int) -> bytes:
    if codec == Compression.ZLIB:  # Java does not finish its stream, which `zlib.decompress` would reject.
        return zlib.decompressobj().decompress(payload, max_bytes)
    if codec == Compression.ZSTD:
        window_bits = MAX_UNCOMPRESSED_BYTES.bit_length() - 1
        decompressor = zstd.ZstdDecompressor(
            options={zstd.DecompressionParameter.window_log_max: window_bits}
        )
        return decompressor.decompress(payload, max_bytes)

    buffer = bytearray(max_bytes)
    if codec == Compression.LZ4:
        size = cramjam.lz4.decompress_block_into(payload, buffer, output_len=max_bytes)
    elif codec == Compression.SNAPPY:
        size = cramjam.snappy.decompress_raw_into(payload, buffer)
    else:
        raise BatchInvalid(problem=f"its compression type {codec} is unknown")
    return bytes(memoryview(buffer)[:size])


def read_encryption(properties: Mapping[str, str]) -> Encryption | None:
    """Return a record's encryption metadata if it is valid. Any producer can write the property."""
    if reserved.ENCRYPTION not in properties:
        return None

    with suppress(ValueError, DecodeError):
        encryption = Encryption.FromString(b64decode(properties[reserved.ENCRYPTION]))
        encryption.DiscardUnknownFields()
        if (
            encryption.encryption_keys
            and encryption.IsInitialized()
            and 1 <= encryption.num_messages_in_batch <= MAX_RECORDS
            and 0 <= encryption.uncompressed_size <= MAX_UNCOMPRESSED_BYTES
            and 0 <= encryption.compression < len(Compression)
        ):
            return encryption
    return None


# Batches


def hash_producer(name: str) -> int:
    """A fixed hash keeps a producer's keyless messages in order across splits."""
    return segment_hash(key_hash(name))


def encode_records(
    records: Sequence[Record],
    metadata: MessageMetadata,
    *,
    producer_name: str,
    keyless_hash: int | None,
    is_unbatched: bool,
) -> bytes:
    """Encode keyed or keyless records with what `metadata` says about them all. Raises BatchInvalid."""
    is_compressible = metadata.compression != Compression.NONE and not metadata.encryption_keys
    return encode_batch(
        records,
        published_at_ms=metadata.publish_time,
        codec=Codec.ZSTD if is_compressible else Codec.NONE,
        keyless_hash=keyless_hash,
        deliver_at_ms=max(metadata.deliver_at_time, 0),
        attributes=BatchAttributes(producer_name, _schema_version(metadata), is_unbatched),
    )


def describe_entry(metadata: MessageMetadata) -> BatchHeader:
    """Return the header of a batch with an entry's times and attributes. Raises BatchInvalid."""
    placeholder = Record(None, None, NO_SEQUENCE, 0, _NO_PROPERTIES)
    batch = encode_records(
        [placeholder], metadata, producer_name=metadata.producer_name, keyless_hash=None, is_unbatched=False
    )
    return decode_header(batch)


def _schema_version(metadata: MessageMetadata) -> int | None:
    if not (version := metadata.schema_version):
        return None
    if len(version) != SCHEMA_VERSION_BYTES or version[0] >= 0x80:
        raise BatchInvalid(problem="its schema version is not one of this server")
    return int.from_bytes(version)


# Writing entries


def fill_metadata(fields: MessageMetadata | SingleMessageMetadata, record: Record) -> None:
    """Copy a record's key, properties, event time and sequence id into `fields`."""
    key = record.key
    if properties := record.properties:
        pairs = [
            KeyValue(key=name, value=properties[name]) for name in properties if name not in reserved.NAMES
        ]
        fields.properties.extend(pairs)  # type: ignore[attr-defined]  # It is declared for reading.
        if reserved.ORDERING_KEY in properties:
            key, ordering_key = reserved.split_keys(key, properties)
            fields.ordering_key = ordering_key
        if reserved.KEY_IS_BASE64 in properties:
            fields.partition_key_b64_encoded = True

    if key is not None:
        fields.partition_key = key
    if record.event_time_ms > 0:
        fields.event_time = record.event_time_ms
    if record.value is None:
        fields.null_value = True
    if record.sequence >= 0:
        fields.sequence_id = record.sequence


def join_entry(metadata: MessageMetadata, payload: bytes) -> bytes:
    encoded = metadata.SerializeToString()
    head = SIZE.pack(len(encoded)) + encoded
    checksum = crc32c(payload, crc32c(head))
    return b"".join((CHECKSUM_MARK, SIZE.pack(checksum), head, payload))
