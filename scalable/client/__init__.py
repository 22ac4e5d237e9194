"""The Python client: `Admin`, `AsyncProducer`, the consumers, and their synchronous faces."""

from scalable.client.admin.async_client import AsyncAdmin
from scalable.client.admin.client import Admin, BatchPage
from scalable.client.connection import ConnectionLost, FrameOverLimit, ServiceAddress
from scalable.client.consumer.multi_topic.queue import AsyncMultiTopicQueueConsumer, MultiTopicQueueMessage
from scalable.client.consumer.multi_topic.stream import (
    AsyncMultiTopicStreamConsumer,
    MultiTopicMessage,
    PositionVector,
)
from scalable.client.consumer.queue.consumer import AsyncQueueConsumer, NegativeAckBackoff
from scalable.client.consumer.queue.receive_queue import QueueMessage
from scalable.client.consumer.stream.checkpoint import AsyncCheckpointConsumer
from scalable.client.consumer.stream.consumer import AsyncStreamConsumer, Positions
from scalable.client.consumer.stream.key_shared import AsyncKeySharedConsumer
from scalable.client.consumer.stream.receive_queue import Message
from scalable.client.producer.batches import BatchLimits, MessageId
from scalable.client.producer.producer import AsyncProducer
from scalable.client.sync import (
    CheckpointConsumer,
    KeySharedConsumer,
    MultiTopicQueueConsumer,
    MultiTopicStreamConsumer,
    Producer,
    QueueConsumer,
    StreamConsumer,
)
from scalable.client.watch.namespace import AsyncNamespaceWatch, TopicsChange
from scalable.client.watch.topology import AsyncTopologyWatch, Topology
from scalable.domain.subscriptions.checkpoint import Checkpoint, checkpoint_from_text
from scalable.domain.subscriptions.checkpoint import merge as merge_checkpoints

__all__ = [
    "Admin",
    "AsyncAdmin",
    "AsyncCheckpointConsumer",
    "AsyncKeySharedConsumer",
    "AsyncMultiTopicQueueConsumer",
    "AsyncMultiTopicStreamConsumer",
    "AsyncNamespaceWatch",
    "AsyncProducer",
    "AsyncQueueConsumer",
    "AsyncStreamConsumer",
    "AsyncTopologyWatch",
    "BatchLimits",
    "BatchPage",
    "Checkpoint",
    "CheckpointConsumer",
    "ConnectionLost",
    "FrameOverLimit",
    "KeySharedConsumer",
    "Message",
    "MessageId",
    "MultiTopicMessage",
    "MultiTopicQueueConsumer",
    "MultiTopicQueueMessage",
    "MultiTopicStreamConsumer",
    "NegativeAckBackoff",
    "PositionVector",
    "Positions",
    "Producer",
    "QueueConsumer",
    "QueueMessage",
    "ServiceAddress",
    "StreamConsumer",
    "TopicsChange",
    "Topology",
    "checkpoint_from_text",
    "merge_checkpoints",
]
