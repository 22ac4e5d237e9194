"""The Python client: `Admin`, `Producer`, the consumers, and their synchronous faces."""

from scalable.client.admin.async_client import AsyncAdmin
from scalable.client.admin.client import Admin, BatchPage
from scalable.client.connection import ConnectionLost, Endpoint, FrameOverLimit
from scalable.client.consumer.multi_topic.queue import MultiTopicQueueConsumer, MultiTopicQueueMessage
from scalable.client.consumer.multi_topic.stream import (
    MultiTopicMessage,
    MultiTopicStreamConsumer,
    PositionVector,
)
from scalable.client.consumer.queue.consumer import NegativeAckBackoff, QueueConsumer
from scalable.client.consumer.queue.receive_queue import QueueMessage
from scalable.client.consumer.stream.checkpoint import CheckpointConsumer
from scalable.client.consumer.stream.consumer import Positions, StreamConsumer
from scalable.client.consumer.stream.key_shared import KeySharedConsumer
from scalable.client.consumer.stream.receive_queue import Message
from scalable.client.producer.batches import BatchLimits, MessageId
from scalable.client.producer.producer import Producer
from scalable.client.sync import (
    SyncCheckpointConsumer,
    SyncKeySharedConsumer,
    SyncMultiTopicQueueConsumer,
    SyncMultiTopicStreamConsumer,
    SyncProducer,
    SyncQueueConsumer,
    SyncStreamConsumer,
)
from scalable.client.watch.namespace import NamespaceWatch, TopicsChange
from scalable.client.watch.topology import Topology, TopologyWatch
from scalable.domain.subscriptions.checkpoint import Checkpoint, checkpoint_from_text
from scalable.domain.subscriptions.checkpoint import merge as merge_checkpoints

__all__ = [
    "Admin",
    "AsyncAdmin",
    "BatchLimits",
    "BatchPage",
    "Checkpoint",
    "CheckpointConsumer",
    "ConnectionLost",
    "Endpoint",
    "FrameOverLimit",
    "KeySharedConsumer",
    "Message",
    "MessageId",
    "MultiTopicMessage",
    "MultiTopicQueueConsumer",
    "MultiTopicQueueMessage",
    "MultiTopicStreamConsumer",
    "NamespaceWatch",
    "NegativeAckBackoff",
    "PositionVector",
    "Positions",
    "Producer",
    "QueueConsumer",
    "QueueMessage",
    "StreamConsumer",
    "SyncCheckpointConsumer",
    "SyncKeySharedConsumer",
    "SyncMultiTopicQueueConsumer",
    "SyncMultiTopicStreamConsumer",
    "SyncProducer",
    "SyncQueueConsumer",
    "SyncStreamConsumer",
    "TopicsChange",
    "Topology",
    "TopologyWatch",
    "checkpoint_from_text",
    "merge_checkpoints",
]
