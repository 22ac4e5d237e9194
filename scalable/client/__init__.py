"""The Python SDK. Plain class names block; `Async*` classes are for asyncio."""

from importlib import import_module
from typing import TYPE_CHECKING

from scalable.client.credentials import TokenFile
from scalable.client.errors import (
    AcknowledgementOverdue,
    DeserializationError,
    HandlerStuck,
    SendTimeout,
    SerializationError,
    ShutdownTimeout,
    TransactionOutcomeUnknown,
    UsedAfterFork,
    UsedInAnotherLoop,
)
from scalable.client.nodes import ConnectionLost, FrameOverLimit, ServiceAddress
from scalable.domain import errors as _errors
from scalable.domain.errors import *  # noqa: F403
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.subscriptions.checkpoint import Checkpoint, checkpoint_from_text
from scalable.domain.subscriptions.checkpoint import merge as merge_checkpoints

# The clients load on first use, so that a producer pays for no httpx, and `Admin` for no WebSockets.
if TYPE_CHECKING:
    from scalable.client.admin.async_client import AsyncAdmin
    from scalable.client.admin.client import Admin, BatchPage
    from scalable.client.blocking.consumers import (
        CheckpointConsumer,
        MultiTopicQueueConsumer,
        MultiTopicStreamConsumer,
        QueueConsumer,
        StreamConsumer,
    )
    from scalable.client.blocking.producer import Producer
    from scalable.client.blocking.transactions import Transaction, TransactionClient
    from scalable.client.consumer.key_callbacks import KeySet
    from scalable.client.consumer.message import Message
    from scalable.client.consumer.multi_topic.queue import (
        AsyncMultiTopicQueueConsumer,
        MultiTopicQueueMessage,
    )
    from scalable.client.consumer.multi_topic.stream import (
        AsyncMultiTopicStreamConsumer,
        MultiTopicMessage,
        PositionVector,
    )
    from scalable.client.consumer.options import (
        ConsumerOptions,
        QueueOptions,
        StreamOptions,
        SubscriptionOptions,
    )
    from scalable.client.consumer.queue.consumer import AsyncQueueConsumer, NegativeAckBackoff
    from scalable.client.consumer.queue.segment import QueueMessage
    from scalable.client.consumer.stream.checkpoint import AsyncCheckpointConsumer
    from scalable.client.consumer.stream.consumer import AsyncStreamConsumer, Positions
    from scalable.client.producer.batches import BatchLimits, MessageId
    from scalable.client.producer.producer import AsyncProducer
    from scalable.client.producer.shutdown import install_sigterm_handler
    from scalable.client.producer.validation import OutgoingMessage
    from scalable.client.schemas import SchemaDecoder
    from scalable.client.serializers import JSON, TEXT, Serializer
    from scalable.client.transactions.client import AsyncTransaction, AsyncTransactionClient
    from scalable.client.watch import AsyncNamespaceWatch, AsyncTopologyWatch, TopicsChange, Topology
    from scalable.client.worker.handler import Reject, extend_deadline
    from scalable.client.worker.worker import Worker
    from scalable.domain.oauth2 import OAuth2Client
else:
    _LAZY_NAMES = {
        "client.admin.async_client": ("AsyncAdmin",),
        "client.admin.client": ("Admin", "BatchPage"),
        "client.blocking.consumers": (
            "CheckpointConsumer",
            "MultiTopicQueueConsumer",
            "MultiTopicStreamConsumer",
            "QueueConsumer",
            "StreamConsumer",
        ),
        "client.blocking.producer": ("Producer",),
        "client.blocking.transactions": ("Transaction", "TransactionClient"),
        "client.consumer.key_callbacks": ("KeySet",),
        "client.consumer.message": ("Message",),
        "client.consumer.multi_topic.queue": ("AsyncMultiTopicQueueConsumer", "MultiTopicQueueMessage"),
        "client.consumer.multi_topic.stream": (
            "AsyncMultiTopicStreamConsumer",
            "MultiTopicMessage",
            "PositionVector",
        ),
        "client.consumer.options": (
            "ConsumerOptions",
            "QueueOptions",
            "StreamOptions",
            "SubscriptionOptions",
        ),
        "client.consumer.queue.consumer": ("AsyncQueueConsumer", "NegativeAckBackoff"),
        "client.consumer.queue.segment": ("QueueMessage",),
        "client.consumer.stream.checkpoint": ("AsyncCheckpointConsumer",),
        "client.consumer.stream.consumer": ("AsyncStreamConsumer", "Positions"),
        "client.producer.batches": ("BatchLimits", "MessageId"),
        "client.producer.producer": ("AsyncProducer",),
        "client.producer.shutdown": ("install_sigterm_handler",),
        "client.producer.validation": ("OutgoingMessage",),
        "client.schemas": ("SchemaDecoder",),
        "client.serializers": ("JSON", "TEXT", "Serializer"),
        "client.transactions.client": ("AsyncTransaction", "AsyncTransactionClient"),
        "client.watch": ("AsyncNamespaceWatch", "AsyncTopologyWatch", "TopicsChange", "Topology"),
        "client.worker.handler": ("Reject", "extend_deadline"),
        "client.worker.worker": ("Worker",),
        "domain.oauth2": ("OAuth2Client",),
    }

    def __getattr__(name: str) -> object:
        for module, names in _LAZY_NAMES.items():
            if name in names:
                return globals().setdefault(name, getattr(import_module(f"scalable.{module}"), name))
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})


__all__ = [
    "JSON",
    "TEXT",
    "AcknowledgementOverdue",
    "Admin",
    "AsyncAdmin",
    "AsyncCheckpointConsumer",
    "AsyncMultiTopicQueueConsumer",
    "AsyncMultiTopicStreamConsumer",
    "AsyncNamespaceWatch",
    "AsyncProducer",
    "AsyncQueueConsumer",
    "AsyncStreamConsumer",
    "AsyncTopologyWatch",
    "AsyncTransaction",
    "AsyncTransactionClient",
    "BatchLimits",
    "BatchPage",
    "Checkpoint",
    "CheckpointConsumer",
    "ConnectionLost",
    "ConsumerOptions",
    "DeserializationError",
    "FrameOverLimit",
    "HandlerStuck",
    "KeySet",
    "Message",
    "MessageId",
    "MultiTopicMessage",
    "MultiTopicQueueConsumer",
    "MultiTopicQueueMessage",
    "MultiTopicStreamConsumer",
    "NamespaceName",
    "NegativeAckBackoff",
    "OAuth2Client",
    "OutgoingMessage",
    "PositionVector",
    "Positions",
    "Producer",
    "QueueConsumer",
    "QueueMessage",
    "QueueOptions",
    "Reject",
    "SchemaDecoder",
    "SendTimeout",
    "SerializationError",
    "Serializer",
    "ServiceAddress",
    "ShutdownTimeout",
    "StreamConsumer",
    "StreamOptions",
    "SubscriptionOptions",
    "TokenFile",
    "TopicName",
    "TopicsChange",
    "Topology",
    "Transaction",
    "TransactionClient",
    "TransactionOutcomeUnknown",
    "UsedAfterFork",
    "UsedInAnotherLoop",
    "Worker",
    "checkpoint_from_text",
    "extend_deadline",
    "install_sigterm_handler",
    "merge_checkpoints",
]
__all__ += list(vars(_errors)["__all__"])
