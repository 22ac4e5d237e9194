"""The commands of Pulsar's binary protocol, with the fields that the listener and migrations use.

Most names are those of Pulsar's protocol documentation. An enum with two values can be declared as a bool,
which has the same encoding. Decoded enum fields are plain integers, so compare them with `==`.
"""

from collections.abc import Callable, Sequence
from enum import IntEnum

from scalable.pulsar.protocol.protobuf import M, Message, message, optional, required

NO_REQUEST = -1
"""The request id of a command that the node sends on its own."""
COMMAND_NUMBERS: dict[type[Message], int] = {}


def command(number: int) -> Callable[[type[M]], type[M]]:
    """Like `message`, for the body of the command with this number."""

    def build(declaration: type[M]) -> type[M]:
        built = message(declaration)
        COMMAND_NUMBERS[built] = number
        return built

    return build


class Compression(IntEnum):
    NONE = 0
    LZ4 = 1
    ZLIB = 2
    ZSTD = 3
    SNAPPY = 4


class SubType(IntEnum):
    EXCLUSIVE = 0
    SHARED = 1
    FAILOVER = 2
    KEY_SHARED = 3


class InitialPosition(IntEnum):
    LATEST = 0
    EARLIEST = 1


class KeySharedMode(IntEnum):
    AUTO_SPLIT = 0
    STICKY = 1


class ConsumerType(IntEnum):
    STREAM = 0
    CHECKPOINT = 1


class LookupType(IntEnum):
    REDIRECT = 0
    CONNECT = 1
    FAILED = 2


class TopicsMode(IntEnum):
    PERSISTENT = 0
    NON_PERSISTENT = 1
    ALL = 2


# Parts of commands


@message
class KeyValue(Message):
    key: str = required(1)
    value: str = required(2)


@message
class IntRange(Message):
    start: int = required(1)
    end: int = required(2)


@message
class MessageId(Message):
    """A set bit in `ack_set` marks a message of the entry that is *not* acknowledged."""

    ledger_id: int = required(1)
    entry_id: int = required(2)
    partition: int = optional(3, default=-1)
    batch_index: int = optional(4, default=-1)
    ack_set: Sequence[int] = optional(5)
    batch_size: int = optional(6)


@message
class Schema(Message):
    name: str = required(1)
    schema_data: bytes = required(3)
    type: int = required(4)
    properties: Sequence[KeyValue] = optional(5)


# Entries


@message
class EncryptionKey(Message):
    key: str = required(1)
    value: bytes = required(2)
    metadata: Sequence[KeyValue] = optional(3)


@message
class MessageMetadata(Message):
    """Describes an entry. It is a batch if `num_messages_in_batch` is set, even to 1."""

    producer_name: str = required(1)
    sequence_id: int = required(2)
    publish_time: int = required(3)
    properties: Sequence[KeyValue] = optional(4)
    partition_key: str = optional(6)
    replicate_to: Sequence[str] = optional(7)
    compression: int = optional(8)
    uncompressed_size: int = optional(9)
    num_messages_in_batch: int = optional(11, default=1)
    event_time: int = optional(12)
    encryption_keys: Sequence[EncryptionKey] = optional(13)
    encryption_param: bytes = optional(15)
    schema_version: bytes = optional(16)
    partition_key_b64_encoded: bool = optional(17)
    ordering_key: bytes = optional(18)
    deliver_at_time: int = optional(19)
    marker_type: int = optional(20)
    txnid_least_bits: int = optional(22)
    txnid_most_bits: int = optional(23)
    highest_sequence_id: int = optional(24)
    null_value: bool = optional(25)
    uuid: str = optional(26)
    num_chunks_from_msg: int = optional(27)
    chunk_id: int = optional(29)
    null_partition_key: bool = optional(30)
    schema_id: bytes = optional(32)


@message
class Encryption(Message):
    """The fields of MessageMetadata that a consumer needs to open an encrypted entry."""

    compression: int = optional(8)
    uncompressed_size: int = optional(9)
    num_messages_in_batch: int = optional(11, default=1)
    encryption_keys: Sequence[EncryptionKey] = optional(13)
    encryption_algo: str = optional(14)
    encryption_param: bytes = optional(15)
    null_value: bool = optional(25)


@message
class SingleMessageMetadata(Message):
    """Describes one message of a batch."""

    properties: Sequence[KeyValue] = optional(1)
    partition_key: str = optional(2)
    payload_size: int = required(3)
    event_time: int = optional(5)
    partition_key_b64_encoded: bool = optional(6)
    ordering_key: bytes = optional(7)
    sequence_id: int = optional(8)
    null_value: bool = optional(9)
    null_partition_key: bool = optional(10)


# Connections


@message
class FeatureFlags(Message):
    supports_auth_refresh: bool = optional(1)
    supports_topic_watchers: bool = optional(4)
    supports_get_partitioned_metadata_without_auto_creation: bool = optional(5)
    supports_scalable_topics: bool = optional(8)
    supports_tc_metadata_discovery: bool = optional(9)


@message
class AuthData(Message):
    auth_method_name: str = optional(1)
    auth_data: bytes = optional(2)


@command(2)
class Connect(Message):
    client_version: str = required(1)
    auth_data: bytes = optional(3)
    protocol_version: int = optional(4)
    auth_method_name: str = optional(5)
    proxy_to_broker_url: str = optional(6)
    original_principal: str = optional(7)
    original_auth_data: str = optional(8)
    feature_flags: FeatureFlags = optional(10)


@command(3)
class Connected(Message):
    server_version: str = required(1)
    protocol_version: int = optional(2)
    max_message_size: int = optional(3)
    feature_flags: FeatureFlags = optional(4)


@command(36)
class AuthChallenge(Message):
    server_version: str = optional(1)
    challenge: AuthData = optional(2)
    protocol_version: int = optional(3)


@command(37)
class AuthResponse(Message):
    response: AuthData = optional(2)


@command(18)
class Ping(Message):
    """Asks for a Pong. Both sides send it."""


@command(19)
class Pong(Message):
    """Answers a Ping."""


@command(13)
class Success(Message):
    request_id: int = required(1)


@command(14)
class Error(Message):
    request_id: int = required(1)
    error: int = required(2)
    message: str = required(3)


# Lookups


@command(21)
class PartitionedMetadata(Message):
    topic: str = required(1)
    request_id: int = required(2)
    metadata_auto_creation_enabled: bool = optional(6, default=True)


@command(22)
class PartitionedMetadataResponse(Message):
    partitions: int = optional(1)
    request_id: int = required(2)
    failed: bool = optional(3)
    error: int = optional(4)
    message: str = optional(5)


@command(23)
class Lookup(Message):
    topic: str = required(1)
    request_id: int = required(2)
    authoritative: bool = optional(3)
    advertised_listener_name: str = optional(7)


@command(24)
class LookupResponse(Message):
    broker_service_url: str = optional(1)
    broker_service_url_tls: str = optional(2)
    response: int = optional(3)
    request_id: int = required(4)
    authoritative: bool = optional(5)
    error: int = optional(6)
    message: str = optional(7)
    proxy_through_service_url: bool = optional(8)


@command(32)
class GetTopicsOfNamespace(Message):
    request_id: int = required(1)
    namespace: str = required(2)
    mode: int = optional(3)
    topics_pattern: str = optional(4)


@command(33)
class GetTopicsOfNamespaceResponse(Message):
    request_id: int = required(1)
    topics: Sequence[str] = optional(2)


@command(64)
class WatchTopicList(Message):
    request_id: int = required(1)
    watcher_id: int = required(2)
    namespace: str = required(3)
    topics_pattern: str = required(4)


@command(65)
class WatchTopicListSuccess(Message):
    request_id: int = required(1)
    watcher_id: int = required(2)
    topics: Sequence[str] = optional(3)
    topics_hash: str = required(4)


@command(66)
class WatchTopicUpdate(Message):
    watcher_id: int = required(1)
    new_topics: Sequence[str] = optional(2)
    deleted_topics: Sequence[str] = optional(3)
    topics_hash: str = required(4)


@command(67)
class WatchTopicListClose(Message):
    request_id: int = required(1)
    watcher_id: int = required(2)


# Watches


@message
class SegmentInfo(Message):
    segment_id: int = required(1)
    hash_start: int = required(2)
    hash_end: int = required(3)
    sealed: bool = required(4)
    parent_ids: Sequence[int] = optional(5)
    child_ids: Sequence[int] = optional(6)
    created_at_epoch: int = required(7)
    sealed_at_epoch: int = optional(8)
    created_at_ms: int = required(9)
    sealed_at_ms: int = optional(10)
    entry_bucket_splits: Sequence[int] = optional(12)


@message
class SegmentBrokerAddress(Message):
    segment_id: int = required(1)
    broker_url: str = required(2)
    broker_url_tls: str = optional(3)


@message
class ScalableTopicDag(Message):
    epoch: int = required(1)
    segments: Sequence[SegmentInfo] = optional(2)
    segment_brokers: Sequence[SegmentBrokerAddress] = optional(3)
    controller_broker_url: str = optional(4)
    controller_broker_url_tls: str = optional(5)


@command(70)
class ScalableTopicLookup(Message):
    session_id: int = required(1)
    topic: str = required(2)
    create_if_missing: bool = optional(3, default=True)


@command(71)
class ScalableTopicUpdate(Message):
    session_id: int = required(1)
    dag: ScalableTopicDag = optional(2)
    error: int = optional(3)
    message: str = optional(4)
    resolved_topic_name: str = optional(5)


@command(72)
class ScalableTopicClose(Message):
    session_id: int = required(1)


@message
class ScalableTopicsSnapshot(Message):
    topics: Sequence[str] = optional(1)


@message
class ScalableTopicsDiff(Message):
    added: Sequence[str] = optional(1)
    removed: Sequence[str] = optional(2)


@command(76)
class WatchScalableTopics(Message):
    watch_id: int = required(1)
    namespace: str = required(2)
    property_filters: Sequence[KeyValue] = optional(3)
    current_hash: str = optional(4)


@command(77)
class WatchScalableTopicsUpdate(Message):
    watch_id: int = required(1)
    snapshot: ScalableTopicsSnapshot = optional(2)
    diff: ScalableTopicsDiff = optional(3)
    error: int = optional(4)
    message: str = optional(5)


@command(78)
class WatchScalableTopicsClose(Message):
    watch_id: int = required(1)


# Schemas


@command(34)
class GetSchema(Message):
    request_id: int = required(1)
    topic: str = required(2)
    schema_version: bytes = optional(3)


@command(35)
class GetSchemaResponse(Message):
    request_id: int = required(1)
    error: int = optional(2)
    message: str = optional(3)
    schema: Schema = optional(4)
    schema_version: bytes = optional(5)


@command(39)
class GetOrCreateSchema(Message):
    request_id: int = required(1)
    topic: str = required(2)
    schema: Schema = required(3)


@command(40)
class GetOrCreateSchemaResponse(Message):
    request_id: int = required(1)
    error: int = optional(2)
    message: str = optional(3)
    schema_version: bytes = optional(4)


# Producers


@command(5)
class Producer(Message):
    topic: str = required(1)
    producer_id: int = required(2)
    request_id: int = required(3)
    producer_name: str = optional(4)
    schema: Schema = optional(7)
    epoch: int = optional(8)
    user_provided_producer_name: bool = optional(9, default=True)
    producer_access_mode: int = optional(10)
    topic_epoch: int = optional(11)
    initial_subscription_name: str = optional(13)


@command(17)
class ProducerSuccess(Message):
    request_id: int = required(1)
    producer_name: str = required(2)
    last_sequence_id: int = optional(3, default=-1)
    schema_version: bytes = optional(4)
    topic_epoch: int = optional(5)
    producer_ready: bool = optional(6, default=True)


@command(6)
class Send(Message):
    """An entry follows it in the frame."""

    producer_id: int = required(1)
    sequence_id: int = required(2)
    num_messages: int = optional(3, default=1)
    txnid_least_bits: int = optional(4)
    txnid_most_bits: int = optional(5)
    highest_sequence_id: int = optional(6)
    is_chunk: bool = optional(7)


@command(7)
class SendReceipt(Message):
    producer_id: int = required(1)
    sequence_id: int = required(2)
    message_id: MessageId = optional(3)
    highest_sequence_id: int = optional(4)


@command(8)
class SendError(Message):
    producer_id: int = required(1)
    sequence_id: int = required(2)
    error: int = required(3)
    message: str = required(4)


@command(15)
class CloseProducer(Message):
    producer_id: int = required(1)
    request_id: int = required(2)


# Consumers


@message
class KeySharedMeta(Message):
    key_shared_mode: int = required(1)
    hash_ranges: Sequence[IntRange] = optional(3)
    allow_out_of_order_delivery: bool = optional(4)
    entry_bucket_dispatch: bool = optional(5)


@command(4)
class Subscribe(Message):
    topic: str = required(1)
    subscription: str = required(2)
    sub_type: int = required(3)
    consumer_id: int = required(4)
    request_id: int = required(5)
    consumer_name: str = optional(6)
    priority_level: int = optional(7)
    durable: bool = optional(8, default=True)
    start_message_id: MessageId = optional(9)
    read_compacted: bool = optional(11)
    schema: Schema = optional(12)
    initial_position: int = optional(13)
    replicate_subscription_state: bool = optional(14)
    force_topic_creation: bool = optional(15, default=True)
    start_message_rollback_duration_sec: int = optional(16)
    key_shared_meta: KeySharedMeta = optional(17)
    consumer_epoch: int = optional(19)


@command(11)
class Flow(Message):
    consumer_id: int = required(1)
    message_permits: int = required(2)


@command(9)
class Deliver(Message):
    """Pulsar's MESSAGE command. An entry follows it in the frame."""

    consumer_id: int = required(1)
    message_id: MessageId = required(2)
    redelivery_count: int = optional(3)
    ack_set: Sequence[int] = optional(4)
    consumer_epoch: int = optional(5)


@command(10)
class Ack(Message):
    consumer_id: int = required(1)
    cumulative: bool = required(2)
    message_ids: Sequence[MessageId] = optional(3)
    validation_error: int = optional(4)
    txnid_least_bits: int = optional(6)
    txnid_most_bits: int = optional(7)
    request_id: int = optional(8)


@command(38)
class AckResponse(Message):
    consumer_id: int = required(1)
    txnid_least_bits: int = optional(2)
    txnid_most_bits: int = optional(3)
    error: int = optional(4)
    message: str = optional(5)
    request_id: int = optional(6)


@command(20)
class Redeliver(Message):
    consumer_id: int = required(1)
    message_ids: Sequence[MessageId] = optional(2)
    consumer_epoch: int = optional(3)


@command(28)
class Seek(Message):
    consumer_id: int = required(1)
    request_id: int = required(2)
    message_id: MessageId = optional(3)
    message_publish_time: int = optional(4)


@command(29)
class GetLastMessageId(Message):
    consumer_id: int = required(1)
    request_id: int = required(2)


@command(30)
class GetLastMessageIdResponse(Message):
    last_message_id: MessageId = required(1)
    request_id: int = required(2)
    consumer_mark_delete_position: MessageId = optional(3)


@command(25)
class ConsumerStats(Message):
    request_id: int = required(1)
    consumer_id: int = required(4)


@command(26)
class ConsumerStatsResponse(Message):
    request_id: int = required(1)
    error: int = optional(2)
    message: str = optional(3)


@command(27)
class ReachedEndOfTopic(Message):
    consumer_id: int = required(1)


@command(31)
class ActiveConsumerChange(Message):
    consumer_id: int = required(1)
    is_active: bool = optional(2)


@command(12)
class Unsubscribe(Message):
    consumer_id: int = required(1)
    request_id: int = required(2)
    force: bool = optional(3)


@command(16)
class CloseConsumer(Message):
    consumer_id: int = required(1)
    request_id: int = required(2)


# Controller sessions


@message
class AssignedSegment(Message):
    segment_id: int = required(1)
    hash_start: int = required(2)
    hash_end: int = required(3)
    segment_topic: str = required(4)
    bucket_ranges: Sequence[IntRange] = optional(5)


@message
class ConsumerAssignment(Message):
    layout_epoch: int = required(1)
    segments: Sequence[AssignedSegment] = optional(2)


@command(73)
class ScalableTopicSubscribe(Message):
    request_id: int = required(1)
    topic: str = required(2)
    subscription: str = required(3)
    consumer_name: str = required(4)
    consumer_id: int = required(5)
    consumer_type: int = required(6)


@command(74)
class ScalableTopicSubscribeResponse(Message):
    request_id: int = required(1)
    error: int = optional(2)
    message: str = optional(3)
    assignment: ConsumerAssignment = optional(4)


@command(75)
class ScalableTopicAssignmentUpdate(Message):
    consumer_id: int = required(1)
    assignment: ConsumerAssignment = required(2)


@command(82)
class ScalableTopicUnsubscribe(Message):
    request_id: int = required(1)
    consumer_id: int = required(2)


# Transactions


@message
class TcAssignment(Message):
    tc_id: int = required(1)
    broker_service_url: str = optional(2)
    broker_service_url_tls: str = optional(3)


@message
class TcAssignmentsSnapshot(Message):
    parallelism: int = required(1)
    assignments: Sequence[TcAssignment] = optional(2)


@command(79)
class WatchTcAssignments(Message):
    watch_id: int = required(1)


@command(80)
class WatchTcAssignmentsUpdate(Message):
    watch_id: int = required(1)
    snapshot: TcAssignmentsSnapshot = optional(2)
    error: int = optional(3)
    message: str = optional(4)


@command(81)
class WatchTcAssignmentsClose(Message):
    watch_id: int = required(1)


@command(62)
class TcClientConnect(Message):
    request_id: int = required(1)
    tc_id: int = required(2)
    scalable: bool = optional(3)


@command(63)
class TcClientConnectResponse(Message):
    request_id: int = required(1)
    error: int = optional(2)
    message: str = optional(3)


@command(50)
class NewTxn(Message):
    request_id: int = required(1)
    txn_ttl_millis: int = optional(2)
    tc_id: int = optional(3)
    scalable: bool = optional(4)


@command(51)
class NewTxnResponse(Message):
    request_id: int = required(1)
    txnid_least_bits: int = optional(2)
    txnid_most_bits: int = optional(3)
    error: int = optional(4)
    message: str = optional(5)


@command(52)
class AddPartitionToTxn(Message):
    request_id: int = required(1)
    txnid_least_bits: int = optional(2)
    txnid_most_bits: int = optional(3)


@command(53)
class AddPartitionToTxnResponse(Message):
    request_id: int = required(1)
    txnid_least_bits: int = optional(2)
    txnid_most_bits: int = optional(3)
    error: int = optional(4)
    message: str = optional(5)


@command(54)
class AddSubscriptionToTxn(Message):
    request_id: int = required(1)
    txnid_least_bits: int = optional(2)
    txnid_most_bits: int = optional(3)


@command(55)
class AddSubscriptionToTxnResponse(Message):
    request_id: int = required(1)
    txnid_least_bits: int = optional(2)
    txnid_most_bits: int = optional(3)
    error: int = optional(4)
    message: str = optional(5)


@command(56)
class EndTxn(Message):
    request_id: int = required(1)
    txnid_least_bits: int = optional(2)
    txnid_most_bits: int = optional(3)
    abort: bool = optional(4)


@command(57)
class EndTxnResponse(Message):
    request_id: int = required(1)
    txnid_least_bits: int = optional(2)
    txnid_most_bits: int = optional(3)
    error: int = optional(4)
    message: str = optional(5)
