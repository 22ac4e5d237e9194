"""Encoding and validation of protocol frames."""

import json
import re
from collections.abc import Collection
from contextlib import suppress
from typing import Any, get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import inspect

from scalable.domain.errors import FrameInvalid, FrameUnknownType
from scalable.domain.keyspace import FULL_RANGE, HashRange
from scalable.wire.frames import (
    PARTS,
    Ack,
    Acked,
    AssignedSegment,
    Assignment,
    Attach,
    Close,
    ConsumeClientFrame,
    ControllerClientFrame,
    Delivery,
    Detach,
    Flow,
    Frame,
    Hello,
    LookupClientFrame,
    NamespaceClientFrame,
    ProduceClientFrame,
    ProducersClientFrame,
    Publish,
    QueueClientFrame,
    Receipt,
    Receipts,
    Register,
    Released,
    SendError,
    ServerFrame,
    count_parts,
    decode,
    decode_delivery,
    decode_publish,
    decoder,
    encode,
    encode_delivery,
    encode_publish,
)

numbers = st.integers(0, 2**63 - 1)
parts = st.one_of(st.none(), st.tuples(*[st.integers(0, 65_535)] * PARTS))


@given(st.integers(0, 2**32 - 1), numbers, st.booleans(), st.binary(max_size=200), parts)
def test_publish_frame_round_trip(
    request_id: int, segment_id: int, restart: bool, batch: bytes, counted: tuple[int, ...] | None
) -> None:
    frame = Publish(request_id, segment_id, restart, batch, counted)
    other = Publish(1, 2, False, b"other")
    data = encode_publish(frame, other, frame)
    assert decode_publish(data) == [frame, other, frame]
    for damaged in (data[:-1], data + b"\0"):
        with pytest.raises(FrameInvalid):
            decode_publish(damaged)


@given(numbers, numbers, numbers, numbers, st.binary(max_size=200))
def test_delivery_frame_round_trip(
    segment_id: int, generation: int, base: int, first: int, batch: bytes
) -> None:
    frame = Delivery(segment_id, generation, base, first, batch)
    assert decode_delivery(encode_delivery(frame, frame)).batches == [frame, frame]
    with pytest.raises(FrameInvalid):
        decode_delivery(encode_delivery(frame, frame)[:-1])


@given(st.binary(max_size=120))
def test_random_bytes_raise_only_frame_errors(data: bytes) -> None:
    for read in (decode_publish, decode_delivery):
        with suppress(FrameInvalid, FrameUnknownType):
            read(data)


@pytest.mark.parametrize(
    "frame",
    [
        Hello(protocol=3, consumer="c"),
        Register(initial_position="latest"),
        Released(segment_id=3, generation=4),
        Close(),
    ],
)
def test_controller_frames_round_trip(frame: Frame) -> None:
    assert decode(decoder(ControllerClientFrame), encode(frame)) == frame


@pytest.mark.parametrize(
    "frame",
    [
        Attach(segment_id=1, generation=2, permits=3),
        Detach(segment_id=1),
        Flow(segment_id=1, permits=2),
        Ack(segment_id=1, generation=2, position=3),
    ],
)
def test_consume_frames_round_trip(frame: Frame) -> None:
    assert decode(decoder(ConsumeClientFrame), encode(frame)) == frame


def test_server_frames_round_trip() -> None:
    owned = AssignedSegment(
        segment_id=1, start=0, end=9, name="n", state="ACTIVE", generation=2, position=3, url="u"
    )
    for frame in (
        Assignment(term=1, generation=2, epoch=3, incarnation=4, segments=[owned]),
        Receipts(receipts=[Receipt(request_id=1, segment_id=2, base_offset=3)]),
        SendError(request_id=1, segment_id=2, code="c", reason="r", fields={"a": [1]}),
        Acked(segment_id=1, position=2),
    ):
        assert decode(decoder(ServerFrame), encode(frame)) == frame


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('{"type": "attach"}', FrameInvalid),
        ('{"type": "attach", "segment_id": 1, "generation": 1, "permits": 1, "more": 1}', FrameInvalid),
        ('{"type": "attach", "segment_id": "1", "generation": 1, "permits": 1}', FrameInvalid),
        ('{"type": "attach", "segment_id": 1.5, "generation": 1, "permits": 1}', FrameInvalid),
        ('{"type": "receipts", "receipts": []}', FrameUnknownType),
        ('{"type": 7}', FrameInvalid),
        ("{}", FrameInvalid),
        ("null", FrameInvalid),
        ("", FrameInvalid),
        ("{" * 10_000, FrameInvalid),
        ('{"more": ' * 100_000, FrameInvalid),
        ('{"more": ' + "[" * 100_000 + "]" * 100_000 + "}", FrameInvalid),
    ],
)
def test_malformed_control_frame_is_rejected(text: str, error: type[Exception]) -> None:
    with pytest.raises(error):
        decode(decoder(ConsumeClientFrame), text)


@pytest.mark.parametrize("number", [-1, 2**63, 2**64, 10**40])
@pytest.mark.parametrize(
    "frame",
    [
        {"type": "attach", "segment_id": 1, "generation": 1, "permits": 1},
        {"type": "ack", "segment_id": 1, "generation": 1, "position": 1},
        {"type": "flow", "segment_id": 1, "permits": 1},
        {"type": "detach", "segment_id": 1},
        {"type": "released", "segment_id": 1, "generation": 1},
    ],
)
def test_out_of_range_number_is_rejected(frame: dict[str, object], number: int) -> None:
    frame_decoder = decoder(ConsumeClientFrame | Released)
    assert isinstance(decode(frame_decoder, json.dumps(frame)), Frame)
    for field in frame.keys() - {"type"}:
        with pytest.raises(FrameInvalid):
            decode(frame_decoder, json.dumps({**frame, field: number}))


def test_publish_with_out_of_range_segment_id_is_rejected() -> None:
    with pytest.raises(FrameInvalid):
        decode_publish(encode_publish(Publish(1, 2**63, False, b"")))


def test_session_id_length_is_limited() -> None:
    with pytest.raises(FrameInvalid):
        decode(decoder(Hello), encode(Hello(protocol=3, session_id="x" * 256)))


@given(st.data())
def test_count_parts_bins_every_hash(data: st.DataObject) -> None:
    start = data.draw(st.integers(0, 65_535))
    hash_range = HashRange(start, data.draw(st.integers(start, 65_535)))
    hashes = data.draw(st.lists(st.integers(hash_range.start, hash_range.end), max_size=50))
    counted = count_parts(hash_range, hashes)
    assert (len(counted), sum(counted)) == (PARTS, len(hashes))
    for part, count in enumerate(counted):
        assert count == sum(hash_range.part_index(hash16, PARTS) == part for hash16 in hashes)


def test_full_range_has_uniform_histogram() -> None:
    assert count_parts(FULL_RANGE, range(65_536)) == (2_048,) * PARTS


CLIENT_FRAMES = {
    "lookup": LookupClientFrame,
    "topics": NamespaceClientFrame,
    "produce": ProduceClientFrame,
    "producers": ProducersClientFrame,
    "controller": ControllerClientFrame,
    "consume": ConsumeClientFrame,
    "queue": QueueClientFrame,
}
UNKNOWN = "future_field"
TEXTS = ("0", "00000000", "x")


def sample(kind: inspect.Type, extra_in: Collection[type] = ()) -> Any:
    """Build a JSON value with every field set, adding an unknown field to the structs in `extra_in`."""
    kind = kind.type if isinstance(kind, inspect.Metadata) else kind
    match kind:
        case inspect.StructType():
            body = {field.encode_name: sample(field.type, extra_in) for field in kind.fields}
            tag = {} if kind.tag is None else {"type": kind.tag}
            return {**tag, **body, **({UNKNOWN: {"more": [1]}} if kind.cls in extra_in else {})}
        case inspect.IntType() | inspect.FloatType():
            return max(kind.ge or 0, 1)
        case inspect.StrType():
            return next(text for text in TEXTS if re.search(kind.pattern or "", text))
        case inspect.LiteralType():
            return kind.values[0]
        case inspect.UnionType():
            return sample(
                next(each for each in kind.types if not isinstance(each, inspect.NoneType)), extra_in
            )
        case inspect.DictType():
            return {sample(kind.key_type): sample(kind.value_type, extra_in)}
        case inspect.ListType() | inspect.VarTupleType():
            return [sample(each, extra_in) for each in getattr(kind.item_type, "types", [kind.item_type])]
        case inspect.TupleType():
            return [sample(each, extra_in) for each in kind.item_types]
        case inspect.NamedTupleType():
            return [sample(field.type, extra_in) for field in kind.fields]
    return True


def structs_in(kind: inspect.Type) -> set[type]:
    """Return all struct types within a type, including itself."""
    structs: set[type] = set()
    if isinstance(kind, inspect.StructType):
        structs = {kind.cls}.union(*(structs_in(field.type) for field in kind.fields))
    elif isinstance(kind, inspect.UnionType):
        structs = set().union(*(structs_in(each) for each in kind.types))
    elif isinstance(kind, inspect.ListType):
        structs = structs_in(kind.item_type)
    return structs


@pytest.mark.parametrize("kind", get_args(ServerFrame), ids=lambda kind: kind.__name__)
def test_client_ignores_unknown_fields(kind: type[Frame]) -> None:
    described = inspect.type_info(kind)
    extended = json.dumps(sample(described, structs_in(described)))
    assert UNKNOWN in extended
    frame = decode(decoder(ServerFrame), extended)
    assert isinstance(frame, kind)
    assert frame == decode(decoder(ServerFrame), json.dumps(sample(described)))


@pytest.mark.parametrize(
    ("socket", "kind"), [(name, kind) for name, union in CLIENT_FRAMES.items() for kind in get_args(union)]
)
def test_server_rejects_unknown_fields(socket: str, kind: type[Frame]) -> None:
    frame_decoder, described = decoder(CLIENT_FRAMES[socket]), inspect.type_info(kind)
    assert isinstance(decode(frame_decoder, json.dumps(sample(described))), kind)
    for part in structs_in(described):
        with pytest.raises(FrameInvalid):
            decode(frame_decoder, json.dumps(sample(described, {part})))
