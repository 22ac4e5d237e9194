"""Pulsar's frames and entries: round trips, bounds and arbitrary input."""

from base64 import b64encode
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from scalable.api.binary.entries import encode_entries
from scalable.api.binary.records import Route, to_batches
from scalable.domain.errors import BatchInvalid, BatchTooLarge, FrameInvalid, ScalableError
from scalable.pulsar.protocol import commands, frames
from scalable.pulsar.protocol.commands import Compression
from scalable.pulsar.protocol.records import RecordReader, join_entry, split_entry
from scalable.wire.records import reserved
from scalable.wire.records.batch import Record, decode_batch, encode_batch
from scalable.wire.records.header import BatchAttributes, decode_header
from scalable.wire.records.slices import DecodedBatch
from tests.support.binary_producer import batch_entry, single_entry
from tests.support.layouts import initial

ROUTE = Route(initial(1), None, "p")
PAIRS = [(f"k{number}", b"value %d" % number) for number in range(5)]
KEY = commands.EncryptionKey(key="public", value=b"sealed")


def deliver(batch: bytes) -> list[bytes]:
    return [entry.data for entry in encode_entries(decode_header(batch), decode_batch(batch))]


def store(entry: bytes) -> list[bytes]:
    return [each.publish.batch for each in to_batches(split_entry(entry), ROUTE, None)]


@pytest.mark.parametrize("codec", Compression)
def test_batch_survives_each_compression(codec: int) -> None:
    (batch,) = store(batch_entry(PAIRS, 7, compression=codec, schema_version=(3).to_bytes(8)))
    (entry,) = map(split_entry, deliver(batch))

    expected = [Record(key, value, number) for number, (key, value) in enumerate(PAIRS, start=7)]
    assert decode_batch(batch) == RecordReader(routes=True).read(entry) == expected
    metadata = entry.metadata
    assert (metadata.producer_name, metadata.schema_version, metadata.publish_time) == (
        "p",
        (3).to_bytes(8),
        1_000,
    )


@pytest.mark.parametrize("ordering_key", [b"", b"order", b"\xff"])
@pytest.mark.parametrize("key", [None, "", "order"])
def test_keys_and_fields_survive(key: str | None, ordering_key: bytes) -> None:
    fields: dict[str, Any] = {
        "partition_key": key,
        "ordering_key": ordering_key or None,
        "event_time": 5,
        "null_value": True,
    }
    sent = single_entry(b"", properties=[commands.KeyValue(key="a", value="b")], deliver_at_time=9, **fields)

    (received,) = map(split_entry, deliver(*store(sent)))

    expected = split_entry(sent).metadata
    expected.producer_name = "p"
    assert received.metadata == expected


def test_encrypted_entry_is_delivered_unchanged_and_alone() -> None:
    metadata = commands.MessageMetadata(
        producer_name="p",
        sequence_id=0,
        publish_time=1,
        partition_key="k",
        encryption_keys=[KEY],
        encryption_param=b"iv",
        compression=Compression.LZ4,
        uncompressed_size=99,
        num_messages_in_batch=4,
    )
    sent = join_entry(metadata, b"ciphertext")
    (batch,) = store(sent)
    (record,) = decode_batch(batch)
    plain = Record("k", b"plain")
    mixed = [plain, plain, record, plain]

    assert record.is_encrypted
    assert deliver(batch) == [sent]
    assert [each[:3] for each in encode_entries(decode_header(batch), mixed)] == [
        (0, 2, 2),
        (2, 3, 4),
        (3, 4, 1),
    ]


@pytest.mark.parametrize(
    "forged",
    [
        "é",
        "AAAA",
        b64encode(
            commands.Encryption(encryption_keys=[KEY], num_messages_in_batch=-1).SerializeToString()
        ).decode(),
    ],
)
def test_forged_reserved_properties_are_harmless(forged: str) -> None:
    batch = encode_batch(
        [Record("k", b"v", properties=dict.fromkeys(reserved.NAMES, forged))], published_at_ms=1
    )

    (entry,) = map(split_entry, deliver(batch))

    assert (entry.payload, list(entry.metadata.encryption_keys)) == (b"v", [])


def test_large_batch_is_delivered_within_the_clients_limit() -> None:
    entries = deliver(encode_batch([Record("k", bytes(2 * 1024 * 1024))] * 3, published_at_ms=1))

    assert [split_entry(each).metadata.num_messages_in_batch for each in entries] == [2, 1]


@pytest.mark.parametrize("codec", list(Compression)[1:])
def test_decompression_stops_at_the_declared_size(codec: int) -> None:
    for size_bytes, error in ((100, BatchInvalid), (2**40, BatchTooLarge), (-1, BatchTooLarge)):
        with pytest.raises(error):
            store(single_entry(bytes(100_000), compression=codec, uncompressed_size=size_bytes))


def test_attributes_survive_selections() -> None:
    attributes = BatchAttributes("é" * 255, 0)
    records = [Record(f"k{number}", b"v") for number in range(20)]
    batch = encode_batch(records, published_at_ms=1, bucket_starts=[0x8000], attributes=attributes)

    assert decode_batch(batch) == records
    assert decode_header(DecodedBatch(batch).select([1, 2])).attributes == attributes
    for size in range(decode_header(batch).size):
        with pytest.raises(BatchInvalid):
            decode_header(batch[:size])


def test_part_of_a_pulsar_clients_batch_keeps_its_sequence_ids() -> None:
    records = [Record("k", b"v", sequence) for sequence in range(7, 12)]
    batch = encode_batch(records, published_at_ms=1, attributes=BatchAttributes("p"))

    assert decode_batch(DecodedBatch(batch).select([1, 2])) == records[1:3]


def test_unbatched_selection_keeps_its_entries() -> None:
    records = [Record("k", b"v", sequence) for sequence in range(7, 12)]
    batch = encode_batch(records, published_at_ms=1, attributes=BatchAttributes("p", is_unbatched=True))

    selected = deliver(DecodedBatch(batch).select([1, 3, 4]))

    assert [split_entry(each).metadata.sequence_id for each in selected] == [8, 10, 11]


@st.composite
def damaged(draw: st.DrawFn, samples: list[bytes]) -> bytes:
    data = bytearray(draw(st.sampled_from(samples)))
    for start, size, patch in draw(
        st.lists(st.tuples(st.integers(0, len(data)), st.integers(0, 2), st.binary(max_size=3)), max_size=3)
    ):
        data[start : start + size] = patch
    return bytes(data)


FRAMES = [
    frames.encode_head(command)[frames.SIZE.size :]
    for command in (
        commands.Connect(client_version="x", auth_data=b"token"),
        commands.Ack(
            consumer_id=1, cumulative=False, message_ids=[commands.MessageId(ledger_id=1, entry_id=2)]
        ),
        commands.Producer(topic="t", producer_id=1, request_id=2),
    )
]
# Without their checksums, which would reject nearly all damage before the decoder sees it.
ENTRIES = [
    entry[6:]
    for codec in Compression
    for entry in (
        batch_entry([*PAIRS[:2], (None, b"")], compression=codec),
        single_entry(
            b"value", compression=codec, ordering_key=b"o", deliver_at_time=1, schema_version=bytes(8)
        ),
    )
] + [single_entry(b"x", encryption_keys=[KEY])[6:]]


@settings(max_examples=300)
@given(damaged(FRAMES) | st.binary())
def test_any_frame_is_decoded_or_rejected(frame: bytes) -> None:
    with suppress(ScalableError):
        assert type(frames.decode_frame(frame)[0]) in commands.COMMAND_NUMBERS


@pytest.mark.nightly
@settings(max_examples=600)
@given(damaged(ENTRIES))
def test_any_entry_is_rejected_or_can_be_delivered(entry: bytes) -> None:
    try:
        batches = store(entry)
    except ScalableError:
        return
    assert all(split_entry(each) for batch in batches for each in deliver(batch))


def test_command_with_too_many_list_items_is_refused() -> None:
    def decode(count: int) -> object:
        ids = [commands.MessageId(ledger_id=1, entry_id=1, ack_set=[1] * 999)] * count
        head = frames.encode_head(commands.Redeliver(consumer_id=1, message_ids=ids))
        return frames.decode_frame(head[frames.SIZE.size :])[0]

    assert isinstance(decode(100), commands.Redeliver)
    with pytest.raises(FrameInvalid, match="100,000 items"):
        decode(101)


def test_command_with_too_many_fields_is_refused_before_it_is_parsed() -> None:
    message_id = commands.MessageId(ledger_id=1, entry_id=1, ack_set=[1] * frames.MAX_COMMAND_FIELDS)
    head = frames.encode_head(commands.Redeliver(consumer_id=1, message_ids=[message_id]))

    with pytest.raises(FrameInvalid, match="700,000 fields"):
        frames.decode_frame(head[frames.SIZE.size :])
