"""The produce endpoint on a real node: order, permits, errors and stream restarts."""

from dataclasses import dataclass

import pytest
from msgspec import convert

from scalable.domain.keyspace import FULL_RANGE, HashRange
from scalable.domain.operations import Outcome
from scalable.services.operations import requests as operation_requests
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord
from scalable.wire.frames import (
    ErrorFrame,
    Publish,
    Receipt,
    Receipts,
    SegmentFrame,
    SendError,
    Welcome,
    count_parts,
    decode,
    decoder,
    encode_publish,
)
from scalable.wire.records.batch import Codec, Record, decode_batch, encode_batch
from tests.support.services.corrupt_batches import corrupt_batch
from tests.support.services.pages import read_page
from tests.support.services.transactional_writes import abort, commit, list_writers
from tests.support.services.transactions import begin
from tests.support.topology import ACTOR, drive, make_topic
from tests.support.values import non_null
from tests.support.waiting import eventually
from tests.support.ws.locks import locked_log
from tests.support.ws.peers import Peer, batch, keys_in, run_sync, socket
from tools.sandbox import LiveNode, ProcessFactory

pytestmark = pytest.mark.core

PATH = "produce/public/default/orders"
LOW, HIGH = HashRange(0, 0x7FFF), HashRange(0x8000, 0xFFFF)
MIB = 1024 * 1024


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    return make_topic("orders", segments=2)


@dataclass
class Sender:
    """Sends batches to segment 0 with ascending request ids and sequences."""

    peer: Peer
    next_id: int = 0

    async def send(self, *, restart: bool = False, segment_id: int = 0, data: bytes | None = None) -> int:
        number, self.next_id = self.next_id, self.next_id + 1
        keys = keys_in(LOW if segment_id == 0 else HIGH, 1)
        data = batch(keys, first_sequence=number) if data is None else data
        await self.peer.send(Publish(number, segment_id, restart, data))
        return number


async def stored(topic: TopicRecord, segment_id: int) -> list[bytes]:
    """The values of a segment's records, in order."""
    page = await run_sync(read_page, topic.name, segment_id)
    return [non_null(record.value) for one in page.batches for record in decode_batch(one.payload)]


async def test_batches_are_ordered_and_deduplicated(live_node: LiveNode, topic: TopicRecord) -> None:
    key = keys_in(LOW, 1)
    async with socket(live_node, PATH, producer="p") as peer:
        await peer.expect(Welcome)
        for number in range(50):
            await peer.send(Publish(number, 0, False, batch(key, first_sequence=number)))
        receipts = [await peer.expect(Receipt) for _ in range(50)]
        assert [receipt.base_offset for receipt in receipts] == list(range(50))
        assert [receipt.request_id for receipt in receipts] == list(range(50))
        await peer.send(Publish(50, 0, False, batch(key, first_sequence=49)))
        repeated = await peer.expect(Receipt)
        assert (repeated.duplicate, repeated.base_offset) == (True, 49)
    async with socket(live_node, PATH, producer="p") as peer:
        assert (await peer.expect(Welcome)).last_sequence == 49
    assert await stored(topic, 0) == [f"{key[0]}:{number}".encode() for number in range(50)]


async def test_segments_have_independent_offsets(live_node: LiveNode, topic: TopicRecord) -> None:
    async with socket(live_node, PATH, producer="p") as peer:
        await peer.expect(Welcome)
        sender = Sender(peer)
        for number in range(20):
            await sender.send(segment_id=number % 2)
        receipts = [await peer.expect(Receipt) for _ in range(20)]
        for segment_id in (0, 1):
            of_segment = [receipt for receipt in receipts if receipt.segment_id == segment_id]
            assert [receipt.base_offset for receipt in of_segment] == list(range(10))


async def test_frames_span_segments(live_node: LiveNode, topic: TopicRecord) -> None:
    low, high = (batch(keys_in(hash_range, 1)) for hash_range in (LOW, HIGH))
    async with socket(live_node, PATH, producer="p") as peer:
        await peer.expect(Welcome)
        await peer.send_raw(encode_publish(Publish(7, 1, False, high), Publish(8, 0, False, low)))
        response = decode(decoder(Receipts), await peer.connection.recv())
    assert response == Receipts(receipts=[Receipt(7, 1, 0), Receipt(8, 0, 0)])


async def test_exceeding_permits_closes(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_PRODUCE_PERMITS="4")
    topic = await run_sync(make_topic, "orders", segments=2)
    async with socket(node, PATH, producer="p") as peer, locked_log(topic):
        assert (await peer.expect(Welcome)).permits == 4
        sender = Sender(peer)
        for _ in range(5):
            await sender.send()
        assert (await peer.wait_for(ErrorFrame)).code == "permits_exceeded"
        assert await peer.close_code() == 4429
    async with socket(node, PATH, producer="q") as peer:
        await peer.expect(Welcome)
        sender = Sender(peer)
        for number in range(20):
            await sender.send()
            assert (await peer.expect(Receipt)).request_id == number


async def test_rejected_batch_breaks_stream_until_restart(live_node: LiveNode, topic: TopicRecord) -> None:
    async with socket(live_node, PATH, producer="p") as peer:
        await peer.expect(Welcome)
        sender = Sender(peer)
        first = await sender.send()
        noise = await sender.send(data=b"noise")
        after = await sender.send()
        other = await sender.send(segment_id=1)
        restarted = await sender.send(restart=True)
        following = await sender.send()
        responses = {frame.request_id: frame for frame in [await next_response(peer) for _ in range(6)]}
        assert isinstance(responses[first], Receipt)
        assert responses[noise].code == "batch_invalid"  # type: ignore[union-attr]
        assert responses[after].code == "stream_broken"  # type: ignore[union-attr]
        assert isinstance(responses[other], Receipt)
        assert responses[restarted].base_offset == 1  # type: ignore[union-attr]
        assert responses[following].base_offset == 2  # type: ignore[union-attr]


async def test_batches_before_invalid_one_are_stored(live_node: LiveNode, topic: TopicRecord) -> None:
    outside = batch(keys_in(HIGH, 1), first_sequence=20)
    async with socket(live_node, PATH, producer="p") as peer:
        await peer.expect(Welcome)
        sender = Sender(peer)
        for number in range(30):
            await sender.send(data=outside if number == 20 else None)
        responses = [await next_response(peer) for _ in range(30)]
    assert all(isinstance(frame, Receipt) for frame in responses[:20])
    codes = [frame.code for frame in responses[20:] if isinstance(frame, SendError)]
    assert codes == ["batch_invalid"] + ["stream_broken"] * 9
    assert len(await stored(topic, 0)) == 20


async def test_sealed_segment_error_has_epoch_and_successors(live_node: LiveNode, topic: TopicRecord) -> None:
    async with socket(live_node, PATH, producer="p") as peer:
        await peer.expect(Welcome)
        sender = Sender(peer)
        await sender.send()
        await peer.expect(Receipt)
        await run_sync(split, topic, 0)
        for _ in range(40):
            await sender.send()
        responses = [await peer.expect(SendError) for _ in range(40)]
        assert responses[0].code == "segment_terminated"
        assert (responses[0].fields["segment_id"], responses[0].fields["epoch"]) == (0, 1)
        successors = convert(responses[0].fields["successors"], list[SegmentFrame])
        assert [(each.segmentId, each.parentIds, each.state) for each in successors] == [
            (2, [0], "ACTIVE"),
            (3, [0], "ACTIVE"),
        ]
        assert {frame.code for frame in responses[1:]} == {"stream_broken"}
        again = batch(keys_in(HashRange(0, 0x3FFF), 1), first_sequence=1)
        await peer.send(Publish(100, 2, False, again))
        assert (await peer.expect(Receipt)).base_offset == 0
    assert len(await stored(topic, 0)) == 1


async def test_invalid_batches_get_specific_errors(live_node: LiveNode, topic: TopicRecord) -> None:
    keys = keys_in(LOW, 2)
    parts = count_parts(LOW, [0])
    cases = [
        (Publish(0, 9, True, batch(keys)), "segment_not_found"),
        (Publish(1, 0, True, b""), "batch_invalid"),
        (Publish(2, 0, True, batch(keys, value=bytes(4 * MIB), codec=Codec.ZSTD)), "batch_too_large"),
        (Publish(3, 0, True, batch(keys), parts), "batch_invalid"),
        (Publish(4, 0, True, batch(keys)[:-1]), "batch_invalid"),
        (Publish(6, 0, True, corrupt_batch()), "batch_invalid"),
        (Publish(7, 0, True, batch(keys[:1], value=bytes(5 * MIB + 1))), "message_too_large"),
    ]
    async with socket(live_node, PATH, producer="p") as peer:
        await peer.expect(Welcome)
        for publish, code in cases:
            await peer.send(publish)
            rejected = await peer.expect(SendError)
            assert (rejected.request_id, rejected.code) == (publish.request_id, code)
        await peer.send(Publish(5, 0, True, batch(keys[:1], value=bytes(5 * MIB))))
        assert (await peer.expect(Receipt)).base_offset == 0


async def test_partial_duplicate_reports_last_sequences(live_node: LiveNode, topic: TopicRecord) -> None:
    """A merged segment inherits a different last sequence id for each parent's range."""
    low, high = keys_in(LOW, 1)[0], keys_in(HIGH, 1)[0]
    async with socket(live_node, PATH, producer="p") as peer:
        await peer.expect(Welcome)
        await peer.send(Publish(0, 0, False, batch([low], first_sequence=5)))
        await peer.expect(Receipt)
        await run_sync(merge, topic)
        both = encode_batch([Record(low, b"", 4, 0), Record(high, b"", 5, 0)], published_at_ms=1)
        await peer.send(Publish(1, 2, False, both))
        rejected = await peer.expect(SendError)
        assert rejected.code == "batch_partly_duplicate"
        assert rejected.fields["sequence_ranges"] == [[LOW.start, LOW.end, 5]]


async def test_aborted_producer_leaves_no_gaps(live_node: LiveNode, topic: TopicRecord) -> None:
    async with socket(live_node, PATH, producer="p") as peer:
        await peer.expect(Welcome)
        sender = Sender(peer)
        for _ in range(60):
            await sender.send()
        await peer.expect(Receipt)
        peer.connection.transport.abort()
    values = await eventually(lambda: stored(topic, 0))
    key = keys_in(LOW, 1)[0]
    assert values == [f"{key}:{number}".encode() for number in range(len(values))]


async def next_response(peer: Peer) -> Receipt | SendError:
    frame = await peer.receive()
    assert isinstance(frame, Receipt | SendError), frame
    return frame


def split(topic: TopicRecord, segment_id: int) -> None:
    operation = operation_requests.request_split(name=topic.name, segment_id=segment_id, actor=ACTOR)
    assert drive(operation).outcome is Outcome.SUCCEEDED


def merge(topic: TopicRecord) -> None:
    """Merge the first two segments."""
    operation = operation_requests.request_merge(name=topic.name, segment_ids=[0, 1], actor=ACTOR)
    assert drive(operation).outcome is Outcome.SUCCEEDED
    assert topics.get_topic(name=topic.name).layout.active[0].hash_range == FULL_RANGE


async def test_batches_of_different_transactions_share_a_commit(
    live_node: LiveNode, topic: TopicRecord
) -> None:
    ids = [await run_sync(begin) for _ in range(16)]
    payloads = [batch(keys_in(LOW, 1), first_sequence=number) for number in range(len(ids))]
    batches = [
        Publish(number, 0, False, payloads[number], count_parts(LOW, [0]), transaction_id.bytes)
        for number, transaction_id in enumerate(ids)
    ]
    async with socket(live_node, PATH) as peer:
        await peer.expect(Welcome)
        await peer.connection.send(encode_publish(*batches))
        assert [(await peer.expect(Receipt)).base_offset for _ in ids] == list(range(len(ids)))

    rows = await run_sync(list_writers, topic)
    assert [transaction_id for transaction_id, _ in rows] == ids
    assert len({database_transaction for _, database_transaction in rows}) == 1


async def test_batches_of_one_frame_keep_their_own_transactions(
    live_node: LiveNode, topic: TopicRecord
) -> None:
    committed, aborted = await run_sync(begin), await run_sync(begin)
    ids = [committed.bytes, aborted.bytes, None, bytes(16), committed.bytes]
    batches = [
        Publish(number, 0, False, batch(keys_in(LOW, 1), first_sequence=number), count_parts(LOW, [0]), each)
        for number, each in enumerate(ids)
    ]
    async with socket(live_node, PATH) as peer:
        await peer.expect(Welcome)
        await peer.connection.send(encode_publish(*batches))
        assert [(await peer.expect(Receipt)).base_offset for _ in range(3)] == [0, 1, 2]
        assert [(await peer.expect(SendError)).code for _ in range(2)] == [
            "transaction_unknown",
            "stream_broken",
        ]
    assert await stored(topic, 0) == []
    await run_sync(commit, committed)
    assert len(await stored(topic, 0)) == 1
    await run_sync(abort, aborted)
    assert len(await stored(topic, 0)) == 2
