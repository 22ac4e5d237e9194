"""Feed a stream consumer's receive queue with frames."""

from msgspec.structs import replace

from scalable.client.consumer.message import Message
from scalable.client.consumer.stream.receive_queue import RangePosition, StreamReceiveQueue
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.wire.frames import AssignedSegment, Assignment, Delivery
from scalable.wire.records.batch import Record, encode_batch

TOPIC = TopicName("public", "default", "t")


def assigned(segment_id: int, *, generation: int = 1, position: int = 0) -> AssignedSegment:
    return AssignedSegment(
        segment_id=segment_id,
        start=0,
        end=65535,
        name=f"segment://public/default/t/0000-ffff-{segment_id}",
        state="ACTIVE",
        generation=generation,
        position=position,
        url="http://node",
    )


def assignment(
    *segments: AssignedSegment, generation: int = 1, term: int = 1, releasing: tuple[int, ...] = ()
) -> Assignment:
    return Assignment(
        term=term,
        generation=generation,
        epoch=0,
        incarnation=1,
        segments=[
            replace(each, releasing=True) if each.segment_id in releasing else each for each in segments
        ],
    )


def delivery(
    first: int, count: int, *, skip_to: int | None = None, segment_id: int = 0, generation: int = 1
) -> Delivery:
    records = [Record("k", str(first + index).encode(), sequence=first + index) for index in range(count)]
    batch = encode_batch(records, published_at_ms=7)
    return Delivery(segment_id, generation, first, first if skip_to is None else skip_to, batch)


def take(receive_queue: StreamReceiveQueue) -> list[Message]:
    taken = []
    while (message := receive_queue.next_message()) is not None:
        taken.append(message)
    return taken


def acknowledge(receive_queue: StreamReceiveQueue, position: int, *, generation: int = 1) -> None:
    receive_queue.acknowledge_positions([RangePosition(KeyRange(0), generation, position)])


def offsets(messages: list[Message]) -> list[int]:
    return [message.message_id.offset for message in messages]


def owning(*segments: AssignedSegment) -> StreamReceiveQueue:
    receive_queue = StreamReceiveQueue(TOPIC)
    receive_queue.apply(assignment(*segments))
    return receive_queue
