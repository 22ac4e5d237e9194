"""Report errors in the terms of Pulsar's protocol. The code decides whether a client retries."""

from enum import IntEnum
from typing import Any

from scalable.domain import errors
from scalable.domain.errors import ScalableError
from scalable.domain.names import SEGMENT_SCHEME
from scalable.pulsar.protocol import commands
from scalable.pulsar.protocol.protobuf import Message


class ServerError(IntEnum):
    UNKNOWN = 0
    AUTHENTICATION = 3
    AUTHORIZATION = 4
    CONSUMER_BUSY = 5
    SERVICE_NOT_READY = 6
    PRODUCER_BLOCKED = 7
    """A producer keeps its unconfirmed messages, and reconnects. After QUOTA_EXCEEDED, it fails them."""
    QUOTA_EXCEEDED = 8
    CHECKSUM = 9
    TOPIC_NOT_FOUND = 11
    SUBSCRIPTION_NOT_FOUND = 12
    CONSUMER_NOT_FOUND = 13
    TOO_MANY_REQUESTS = 14
    TOPIC_TERMINATED = 15
    PRODUCER_BUSY = 16
    INCOMPATIBLE_SCHEMA = 18
    COORDINATOR_NOT_FOUND = 20
    INVALID_TXN_STATUS = 21
    NOT_ALLOWED = 22
    TRANSACTION_CONFLICT = 23
    TRANSACTION_NOT_FOUND = 24
    PRODUCER_FENCED = 25


_CODES: dict[type, ServerError] = {
    errors.Internal: ServerError.UNKNOWN,
    errors.Unauthenticated: ServerError.AUTHENTICATION,
    errors.Forbidden: ServerError.AUTHORIZATION,
    errors.ConsumerBusy: ServerError.CONSUMER_BUSY,
    errors.ConsumerClosed: ServerError.CONSUMER_NOT_FOUND,
    errors.ConsumerDisconnected: ServerError.SERVICE_NOT_READY,
    errors.SubscriptionInUse: ServerError.CONSUMER_BUSY,
    errors.SubscriptionTypeMismatch: ServerError.CONSUMER_BUSY,
    errors.TemporaryFailure: ServerError.SERVICE_NOT_READY,
    errors.HelloMissing: ServerError.SERVICE_NOT_READY,  # Authentication may have waited for the database.
    errors.SegmentStoreMissing: ServerError.SERVICE_NOT_READY,
    errors.NotLeader: ServerError.SERVICE_NOT_READY,
    errors.TermSuperseded: ServerError.SERVICE_NOT_READY,
    errors.QuotaExceeded: ServerError.QUOTA_EXCEEDED,
    errors.DiskFull: ServerError.QUOTA_EXCEEDED,
    errors.WritesPaused: ServerError.PRODUCER_BLOCKED,
    errors.TopicNotFound: ServerError.TOPIC_NOT_FOUND,
    errors.TopicDeleted: ServerError.TOPIC_NOT_FOUND,
    errors.NamespaceNotFound: ServerError.TOPIC_NOT_FOUND,
    errors.SegmentNotFound: ServerError.TOPIC_NOT_FOUND,
    errors.SubscriptionNotFound: ServerError.SUBSCRIPTION_NOT_FOUND,
    errors.TooManyRequests: ServerError.TOO_MANY_REQUESTS,
    errors.SegmentTerminated: ServerError.TOPIC_TERMINATED,
    errors.ProducerBusy: ServerError.PRODUCER_BUSY,
    errors.TopicLeased: ServerError.PRODUCER_BUSY,
    errors.ProducerFenced: ServerError.PRODUCER_FENCED,
    errors.SchemaIncompatible: ServerError.INCOMPATIBLE_SCHEMA,
    errors.SchemaNotFound: ServerError.TOPIC_NOT_FOUND,
    errors.TransactionAborted: ServerError.INVALID_TXN_STATUS,
    errors.TransactionCommitted: ServerError.INVALID_TXN_STATUS,
    errors.TransactionExpired: ServerError.INVALID_TXN_STATUS,
    errors.TransactionConflict: ServerError.TRANSACTION_CONFLICT,
    errors.TransactionUnknown: ServerError.TRANSACTION_NOT_FOUND,
}

_RESPONSES: dict[type[Message], type[Any]] = {
    commands.PartitionedMetadata: commands.PartitionedMetadataResponse,
    commands.Lookup: commands.LookupResponse,
    commands.ScalableTopicLookup: commands.ScalableTopicUpdate,
    commands.WatchScalableTopics: commands.WatchScalableTopicsUpdate,
    commands.GetSchema: commands.GetSchemaResponse,
    commands.GetOrCreateSchema: commands.GetOrCreateSchemaResponse,
    commands.Ack: commands.AckResponse,
    commands.ScalableTopicSubscribe: commands.ScalableTopicSubscribeResponse,
    commands.WatchTcAssignments: commands.WatchTcAssignmentsUpdate,
    commands.TcClientConnect: commands.TcClientConnectResponse,
    commands.NewTxn: commands.NewTxnResponse,
    commands.AddPartitionToTxn: commands.AddPartitionToTxnResponse,
    commands.AddSubscriptionToTxn: commands.AddSubscriptionToTxnResponse,
    commands.EndTxn: commands.EndTxnResponse,
    commands.ConsumerStats: commands.ConsumerStatsResponse,
}
"""The commands whose own response carries the error. The others get an Error."""
_PASSING_CONFLICTS = (
    errors.ConsumerStalled,
    errors.CursorReset,
    errors.EpochMismatch,
    errors.GenerationSuperseded,
    errors.LeaseLost,
    errors.ReadOnly,
    errors.SegmentClaimed,
    errors.SegmentNotOwned,
    errors.SessionSuperseded,
    errors.UpgradeIncomplete,
)
"""What can fail one attempt to subscribe, but not a later one. The Go client gives up after NOT_ALLOWED."""
_TEMPORARY = {ServerError.SERVICE_NOT_READY, ServerError.TOO_MANY_REQUESTS}
_ECHOED = ("request_id", "session_id", "watch_id", "consumer_id", "txnid_least_bits", "txnid_most_bits")


def server_error(error: ScalableError) -> ServerError:
    """Return the code of an error. The default makes clients give up and show the reason."""
    return next((_CODES[kind] for kind in type(error).__mro__ if kind in _CODES), ServerError.NOT_ALLOWED)


def is_temporary(error: ScalableError) -> bool:
    """Return whether the same request may succeed later."""
    return server_error(error) in {*_TEMPORARY, ServerError.UNKNOWN}


def _is_passing(request: Message, error: ScalableError) -> bool:
    """Return whether a consumer must try again, although the error's usual code would close it for good."""
    if not isinstance(request, commands.Subscribe | commands.ScalableTopicSubscribe):
        return False

    # A split or a pruned segment does not end the topic of a client that reads all segments.
    if isinstance(error, errors.SegmentNotFound | errors.SegmentTerminated):
        return not request.topic.startswith(SEGMENT_SCHEME)
    return isinstance(error, _PASSING_CONFLICTS)


def describe(error: ScalableError) -> str:
    return f"{error.reason} {error.hint}".strip()


def error_reply(request: Message, error: ScalableError) -> Message | None:
    """Return the reply that fails a request, or None if the client expects no reply."""
    ids = {
        name: getattr(request, name) for name in _ECHOED if hasattr(request, name) and request.HasField(name)
    }
    if not ids.keys() & {"request_id", "session_id", "watch_id"}:
        return None

    kind = _RESPONSES.get(type(request), commands.Error)
    code = ServerError.SERVICE_NOT_READY if _is_passing(request, error) else server_error(error)
    if kind is commands.EndTxnResponse and code in _TEMPORARY:
        # Java repeats the request only after this code. Flink would give up, and lose the messages.
        code = ServerError.COORDINATOR_NOT_FOUND

    # The responses report a failure in different fields, and each takes those that it has.
    values = ids | {"error": code, "message": describe(error)}
    values |= {"failed": True, "response": commands.LookupType.FAILED}
    fields = {name: value for name, value in values.items() if name in kind.DESCRIPTOR.fields_by_name}

    reply: Message = kind(**fields)
    return reply if reply.IsInitialized() else None
