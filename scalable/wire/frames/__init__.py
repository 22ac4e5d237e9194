"""Frames of the WebSocket protocol (see docs/reference/websocket.md).

A control frame is a JSON text message with a `type` field. A data frame is a binary message. The unions
below list the control frames that each socket accepts.
"""

from scalable.wire.frames.base import (
    FOLLOWS_PAUSES,
    NEW_SESSION,
    PROTOCOL_VERSION,
    SUBPROTOCOL,
    TOKEN_SUBPROTOCOL_PREFIX,
    CheckpointBody,
    Close,
    ErrorFrame,
    Frame,
    Hello,
    Number,
    Subscribe,
    TopicDeletedFrame,
    Welcome,
    decode,
    decoder,
    encode,
)
from scalable.wire.frames.consume import (
    Ack,
    Acked,
    Attach,
    Confirmations,
    Detach,
    Detached,
    EndOfSegment,
    Flow,
    Requests,
    Skipped,
    Window,
)
from scalable.wire.frames.controller import (
    AssignedSegment,
    Assignment,
    Commit,
    Committed,
    Heartbeat,
    HeldCheckpoint,
    Lease,
    Leave,
    Register,
    Released,
    Restore,
    SegmentEnded,
    Sync,
    Synced,
)
from scalable.wire.frames.data import (
    DELIVERY,
    PARTS,
    PUBLISH,
    Deliveries,
    Delivery,
    Publish,
    count_parts,
    decode_delivery,
    decode_publish,
    encode_delivery,
    encode_publish,
)
from scalable.wire.frames.produce import (
    MAX_PRODUCERS,
    CloseProducer,
    OpenProducer,
    ProducerClosed,
    ProducerOpened,
    Receipt,
    Receipts,
    SendError,
)
from scalable.wire.frames.queue import (
    MAX_ATTACHED,
    MAX_RANGES,
    QUEUE_DELIVERY,
    DeliveredRange,
    NegativeAck,
    QueueAck,
    QueueAcked,
    QueueAttach,
    QueueBatch,
    QueueDeliveries,
    QueueDelivery,
    QueueDetach,
    QueueFlow,
    QueueLimit,
    QueuePaused,
    QueueRequest,
    Renew,
    Renewed,
    SegmentDone,
    SegmentReopened,
    WatchDrained,
    decode_queue_delivery,
    encode_queue_delivery,
)
from scalable.wire.frames.transactions import (
    Accepted,
    BeginTransaction,
    EndTransaction,
    Hold,
    Redeliver,
    ReservedMessages,
    TransactionStatus,
)
from scalable.wire.frames.watch import (
    Delta,
    SegmentFrame,
    Snapshot,
    TopicDetail,
    TopicsDiff,
    TopicsSnapshot,
    WatchTopics,
)

__all__ = [
    "DELIVERY",
    "FOLLOWS_PAUSES",
    "MAX_ATTACHED",
    "MAX_PRODUCERS",
    "MAX_RANGES",
    "NEW_SESSION",
    "PARTS",
    "PROTOCOL_VERSION",
    "PUBLISH",
    "QUEUE_DELIVERY",
    "SUBPROTOCOL",
    "TOKEN_SUBPROTOCOL_PREFIX",
    "Accepted",
    "Ack",
    "Acked",
    "AssignedSegment",
    "Assignment",
    "Attach",
    "BeginTransaction",
    "CheckpointBody",
    "Close",
    "CloseProducer",
    "Commit",
    "Committed",
    "Confirmations",
    "ConsumeClientFrame",
    "ControllerClientFrame",
    "DeliveredRange",
    "Deliveries",
    "Delivery",
    "Delta",
    "Detach",
    "Detached",
    "EndOfSegment",
    "EndTransaction",
    "ErrorFrame",
    "Flow",
    "Frame",
    "Heartbeat",
    "HeldCheckpoint",
    "Hello",
    "Hold",
    "HoldsClientFrame",
    "Lease",
    "Leave",
    "LookupClientFrame",
    "NamespaceClientFrame",
    "NegativeAck",
    "Number",
    "OpenProducer",
    "ProduceClientFrame",
    "ProducerClosed",
    "ProducerOpened",
    "ProducersClientFrame",
    "Publish",
    "QueueAck",
    "QueueAcked",
    "QueueAttach",
    "QueueBatch",
    "QueueClientFrame",
    "QueueDeliveries",
    "QueueDelivery",
    "QueueDetach",
    "QueueFlow",
    "QueueLimit",
    "QueuePaused",
    "QueueRequest",
    "Receipt",
    "Receipts",
    "Redeliver",
    "Register",
    "Released",
    "Renew",
    "Renewed",
    "Requests",
    "ReservedMessages",
    "Restore",
    "SegmentDone",
    "SegmentEnded",
    "SegmentFrame",
    "SegmentReopened",
    "SendError",
    "ServerFrame",
    "Skipped",
    "Snapshot",
    "Subscribe",
    "Sync",
    "Synced",
    "TopicDeletedFrame",
    "TopicDetail",
    "TopicsDiff",
    "TopicsSnapshot",
    "TransactionClientFrame",
    "TransactionStatus",
    "WatchDrained",
    "WatchTopics",
    "Welcome",
    "Window",
    "count_parts",
    "decode",
    "decode_delivery",
    "decode_publish",
    "decode_queue_delivery",
    "decoder",
    "encode",
    "encode_delivery",
    "encode_publish",
    "encode_queue_delivery",
]

LookupClientFrame = Hello | Close
NamespaceClientFrame = Hello | WatchTopics | Close
ControllerClientFrame = (
    Hello | Register | Released | SegmentEnded | Commit | Restore | Sync | Heartbeat | Leave | Close
)
ProduceClientFrame = Hello | Close
ProducersClientFrame = Hello | OpenProducer | CloseProducer | Close
ConsumeClientFrame = Hello | Attach | Detach | Flow | Window | Ack | Requests | Close
QueueClientFrame = Hello | QueueRequest | QueueBatch | WatchDrained | Close
HoldsClientFrame = Hello | Hold | Redeliver | Close
TransactionClientFrame = Hello | BeginTransaction | EndTransaction | Close
ServerFrame = (
    Welcome
    | ErrorFrame
    | TopicDeletedFrame
    | Snapshot
    | Delta
    | TopicsSnapshot
    | TopicsDiff
    | Assignment
    | Committed
    | Lease
    | Synced
    | ProducerOpened
    | ProducerClosed
    | Receipts
    | SendError
    | Detached
    | Acked
    | Confirmations
    | Skipped
    | EndOfSegment
    | QueueAcked
    | QueuePaused
    | Renewed
    | SegmentDone
    | SegmentReopened
    | TransactionStatus
    | Accepted
)
