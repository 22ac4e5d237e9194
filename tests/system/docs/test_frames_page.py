"""Check the frames and limits in the WebSocket reference against the code."""

import re
from collections.abc import Iterator
from typing import Any, get_args

import msgspec
import pytest
from django.conf import settings

from scalable.api.sessions import controller
from scalable.api.sessions import producer as producer_session
from scalable.api.sessions.stream import acks
from scalable.client import connection
from scalable.services.messages import appends
from scalable.wire import frames
from scalable.wire.frames import Frame, consume, queue
from scalable.wire.frames import controller as controller_frames
from scalable.wire.records import header
from scalable.wire.records.header import BATCH_OVERHEAD_BYTES
from tests.system.docs.pages import page, rows, section

pytestmark = pytest.mark.core

PAGE = page("reference/websocket")
EVERY_SOCKET: set[type[Frame]] = {
    frames.Hello,
    frames.Close,
    frames.Welcome,
    frames.ErrorFrame,
    frames.TopicDeletedFrame,
}
FRAMES: dict[str, set[type[Frame]]] = {
    "Common protocol": EVERY_SOCKET,
    "lookup": {frames.Snapshot, frames.Delta},
    "topics": {frames.WatchTopics, frames.TopicsSnapshot, frames.TopicsDiff},
    "produce": {frames.Receipts, frames.SendError},
    "producers": {frames.OpenProducer, frames.CloseProducer, frames.ProducerOpened, frames.ProducerClosed},
    "holds": {frames.Hold, frames.Redeliver, frames.Accepted},
    "transactions": {frames.BeginTransaction, frames.EndTransaction, frames.TransactionStatus},
    "controller": {
        *set(get_args(frames.ControllerClientFrame)) - EVERY_SOCKET,
        *get_args(controller_frames.ControllerServerFrame),
    },
    "consume": {
        *set(get_args(frames.ConsumeClientFrame)) - EVERY_SOCKET,
        *get_args(consume.ConsumeServerFrame),
    },
    "queue": {
        *set(get_args(frames.QueueClientFrame)) - EVERY_SOCKET,
        *get_args(queue.QueueServerFrame),
        frames.Detached,
    },
}
PARTS: dict[str, dict[str, type[msgspec.Struct]]] = {
    "produce": {"request_id": frames.Receipt},
    "lookup": {"segmentId": frames.SegmentFrame},
    "controller": {"segment_id": frames.AssignedSegment, "positions": frames.CheckpointBody},
}
NESTED = re.compile(r"\{[^{}]*\}|\[[^\[\]]*\]")
NAME = re.compile(r'"(\w+)"(?=\s*[:,}])')
VALUE = re.compile(r':\s*"[^"]*"')
TYPE = re.compile(r'^\{"type": "(\w+)"')


def objects(text: str) -> Iterator[tuple[str, set[str]]]:
    """Yield each JSON object in the text with its top-level field names."""
    for start in (match.start() for match in re.finditer(r"\{", text)):
        depth = 0
        for end in range(start, len(text)):
            depth += {"{": 1, "}": -1}.get(text[end], 0)
            if not depth:
                yield text[start : end + 1], _names(text[start : end + 1])
                break


def _names(shown: str) -> set[str]:
    inner = VALUE.sub(": 0", shown)[1:-1]
    while (flat := NESTED.sub("0", inner)) != inner:
        inner = flat
    return set(NAME.findall("{" + inner + "}"))


def shown_frames(heading: str) -> list[tuple[str, set[str]]]:
    """Return the tag and fields of each frame in a section."""
    found = []
    for text, fields in objects(section(PAGE, heading)):
        match = TYPE.match(text)
        if match is not None:
            found.append((match[1], fields - {"type"}))
    return found


def field_names(kind: type[msgspec.Struct]) -> set[str]:
    return set(kind.__struct_fields__)


def frame_tag(kind: type[Frame]) -> str:
    return str(kind.__struct_config__.tag)


def test_every_frame_has_a_section() -> None:
    unions: list[Any] = [
        *(frames.LookupClientFrame, frames.NamespaceClientFrame, frames.ControllerClientFrame),
        *(frames.ProduceClientFrame, frames.ConsumeClientFrame, frames.QueueClientFrame, frames.ServerFrame),
        frames.TransactionClientFrame,
        frames.HoldsClientFrame,
        frames.ProducersClientFrame,
    ]
    assert set().union(*FRAMES.values()) == {kind for union in unions for kind in get_args(union)}


@pytest.mark.parametrize("heading", FRAMES)
def test_all_frames_and_fields_are_documented(heading: str) -> None:
    shown = shown_frames(heading)
    for kind in FRAMES[heading]:
        assert (frame_tag(kind), field_names(kind)) in shown, kind.__name__


@pytest.mark.parametrize("heading", FRAMES)
def test_documented_frames_and_fields_exist(heading: str) -> None:
    known = {frame_tag(kind): field_names(kind) for kind in FRAMES[heading] | EVERY_SOCKET}
    for tag, fields in shown_frames(heading):
        assert fields <= known[tag], tag


@pytest.mark.parametrize("heading", PARTS)
def test_nested_objects_are_documented(heading: str) -> None:
    shown = [fields for _, fields in objects(section(PAGE, heading)) if fields and "type" not in fields]
    for first, kind in PARTS[heading].items():
        assert field_names(kind) in [fields for fields in shown if first in fields]


def test_topic_detail_fields_are_documented() -> None:
    documented = section(PAGE, "lookup")
    assert all(f"`{name}`" in documented for name in field_names(frames.TopicDetail))


def test_parser_returns_only_top_level_fields() -> None:
    text = '| `{"type": "ack", "position", "ranges": [[1, {"a": 2}]]}` |'
    assert next(fields for _, fields in objects(text)) == {"type", "position", "ranges"}


def limits() -> dict[str, set[int]]:
    """Return the numbers in each row of the limits table."""
    return {
        cells[0]: {int(number.replace(",", "")) for number in re.findall(r"\d[\d,]*", " ".join(cells[1:]))}
        for cells in rows(PAGE, "Item", "Maximum", "If exceeded")
    }


def test_limits_match_code() -> None:
    heads = [
        len(frames.encode_publish(frames.Publish(0, 0, False, b"", parts))) for parts in (None, (0,) * 32)
    ]
    expected = {
        "Client frame": {settings.SCALABLE_MAX_FRAME_BYTES, *heads},
        "Encoded batch": {header.MAX_BATCH_BYTES},
        "Uncompressed batch": {
            settings.SCALABLE_MAX_MESSAGE_BYTES,
            BATCH_OVERHEAD_BYTES,
            header.MAX_UNCOMPRESSED_BYTES,
        },
        "Producers per shared socket": {frames.MAX_PRODUCERS},
        "Attached segments per queue socket": {frames.MAX_ATTACHED},
        "Ranges per frame": {consume.MAX_ACK_RANGES, frames.MAX_RANGES},
        "Successors in a send error": {appends.MAX_SUCCESSORS},
    }
    documented = limits()
    for item, numbers in expected.items():
        assert numbers <= documented[item], item


def test_backpressure_and_frame_sizes_match_code() -> None:
    delivery = len(frames.encode_delivery(frames.Delivery(0, 0, 0, 0, b"")))
    one = len(
        frames.encode_queue_delivery(frames.QueueDelivery(0, 0, 0, (frames.DeliveredRange(0, 1, 1),), b""))
    )
    range_bytes = queue._RANGE.size
    text = " ".join(section(PAGE, "Common protocol").split())
    for sentence in (
        f"{controller.MAX_WAITING_FRAMES:,} controller frames",
        f"acknowledgements for {acks.MAX_WAITING_ACKS:,} key ranges",
        f"{producer_session.MAX_QUEUED_BYTES >> 20} MiB of batches",
        f"adds {delivery} bytes to its batch",
        f"adds {one - range_bytes} bytes plus {range_bytes} per range",
        f"Python client accepts {connection.MAX_RECEIVED_BYTES >> 20} MiB",
    ):
        assert sentence in text, sentence
