"""Send the commands of Apache's V5 consumers one at a time."""

from itertools import count
from typing import Any, TypeVar

from scalable.api.binary.consumers.base import encode_ack_set
from scalable.domain.names import SegmentName
from scalable.metadata.topics import TopicRecord
from scalable.pulsar.protocol import commands
from scalable.pulsar.protocol.protobuf import Message
from scalable.services.messages import streams
from tests.support.binary import RawClient
from tests.support.topology import read_layout
from tests.support.ws.peers import batch, keys_in

M = TypeVar("M", bound=Message)

SUBSCRIPTION = "s"
MEMBER_ID = 1_000


def publish(topic: TopicRecord, *sizes: int, segment_id: int = 0) -> None:
    """Append a batch of each size."""
    streams.append(
        name=topic.name,
        incarnation=topic.incarnation,
        segment_id=segment_id,
        batches=[batch(keys_in(read_layout(topic).get(segment_id).hash_range, size)) for size in sizes],
        producer=None,
    )


class V5Client(RawClient):
    """One consumer of the subscription. By default, a segment's id is also the id of its Pulsar consumer."""

    def __init__(self, url: str, topic: TopicRecord, name: str = "a", role: str = "admin") -> None:
        super().__init__(url, role)
        self.topic, self.name = topic, name
        self._ids = count(1)
        self._skipped: list[Message] = []

    def grant(self, permits: int, segment_id: int = 0) -> None:
        self.send(commands.Flow(consumer_id=segment_id, message_permits=permits))

    def take(self, kind: type[M]) -> M:
        """Return the next command of a kind. Keep the others for later."""
        while not (found := [each for each in self._skipped if isinstance(each, kind)]):
            self._skipped.append(self.receive()[0])
            last = self._skipped[-1]
            is_refusal = isinstance(last, commands.Error) and last.request_id != commands.NO_REQUEST
            assert kind is commands.Error or not is_refusal, self._skipped
        self._skipped.remove(found[0])
        return found[0]

    def list_received(self, kind: type[M]) -> list[M]:
        """Return the commands of a kind that the node has sent by now, and that were not taken."""
        self.send(commands.Ping())
        self.take(commands.Pong)
        return [each for each in self._skipped if isinstance(each, kind)]

    def call(self, kind: type[Any], reply: type[M], **fields: Any) -> M:
        self.send(kind(request_id=next(self._ids), **fields))
        return self.take(reply)

    def join(
        self, consumer_type: int = commands.ConsumerType.STREAM, subscription: str = SUBSCRIPTION
    ) -> commands.ScalableTopicSubscribeResponse:
        return self.call(
            commands.ScalableTopicSubscribe,
            commands.ScalableTopicSubscribeResponse,
            topic=str(self.topic.name),
            subscription=subscription,
            consumer_name=self.name,
            consumer_id=MEMBER_ID,
            consumer_type=consumer_type,
        )

    def take_assignment(self) -> list[int]:
        """Return the segment ids of the next update."""
        return [
            each.segment_id for each in self.take(commands.ScalableTopicAssignmentUpdate).assignment.segments
        ]

    def wait_for_segments(self, count: int) -> list[int]:
        """Wait for an update that assigns this many of the topic's segments, and return their ids."""
        while len(segment_ids := self.take_assignment()) != count:
            pass
        return segment_ids

    def subscribe(
        self,
        segment_id: int = 0,
        sub_type: int = commands.SubType.EXCLUSIVE,
        *,
        permits: int = 1_000,
        consumer_id: int | None = None,
        initial_position: int = commands.InitialPosition.EARLIEST,
        reply: type[Message] = commands.Success,
    ) -> Any:
        consumer_id = segment_id if consumer_id is None else consumer_id
        hash_range = read_layout(self.topic).get(segment_id).hash_range
        response = self.call(
            commands.Subscribe,
            reply,
            topic=str(SegmentName(self.topic.name, hash_range, segment_id)),
            subscription=SUBSCRIPTION,
            sub_type=sub_type,
            consumer_id=consumer_id,
            consumer_name=f"{self.name}-seg-{segment_id}",
            initial_position=initial_position,
        )
        self.grant(permits, consumer_id)
        return response

    def close_consumer(self, segment_id: int = 0) -> None:
        self.call(commands.CloseConsumer, commands.Success, consumer_id=segment_id)

    def follow_reset(self, consumer_id: int) -> None:
        """Wait for an empty assignment, close the only segment's consumer, and open the next one."""
        self.wait_for_segments(0)
        self.close_consumer(consumer_id)
        (segment_id,) = self.wait_for_segments(1)
        self.subscribe(segment_id, consumer_id=consumer_id + 1)

    def acknowledge(
        self,
        entry: commands.Deliver,
        *,
        kept: int = 0,
        cumulative: bool = False,
        transaction: int | None = None,
    ) -> commands.AckResponse:
        """Acknowledge an entry, except the messages whose bit is set in `kept`."""
        named = commands.MessageId(
            ledger_id=entry.message_id.ledger_id,
            entry_id=entry.message_id.entry_id,
            ack_set=encode_ack_set(kept),
        )
        return self.call(
            commands.Ack,
            commands.AckResponse,
            consumer_id=entry.consumer_id,
            cumulative=cumulative,
            message_ids=[named],
            txnid_least_bits=transaction,
        )

    def begin(self) -> int:
        return self.call(commands.NewTxn, commands.NewTxnResponse, txn_ttl_millis=600_000).txnid_least_bits

    def end(self, transaction: int, *, abort: bool = False) -> None:
        response = self.call(
            commands.EndTxn, commands.EndTxnResponse, txnid_least_bits=transaction, abort=abort
        )
        assert not response.HasField("error"), response.message
