"""Participants, rates and timeouts of the soak test."""

from dataclasses import dataclass
from enum import StrEnum

from launch.processes.logs import DATABASE_OUTAGE, KILLED_CLIENT, PAUSED_CLIENT, VALKEY_OUTAGE
from scalable.domain.names import TopicName

TOPIC = TopicName("public", "default", "soak")
TRANSFERS = TopicName("public", "default", "soak-transfers")
"""With transactions, the producer writes here, and the processors post each transfer to `TOPIC`."""
NODES, WORKERS = 2, 2
MIN_ACTIVE_SEGMENTS, MAX_ACTIVE_SEGMENTS = 1, 6
SHARING_CONSUMERS = MAX_ACTIVE_SEGMENTS + 1
"""Enough consumers for one subscription that they must always share a segment."""
HANDLER_LOAD = 0.3
"""The share of their time that slow consumers spend in their handlers, if all are up and none is behind."""
KEYS_PER_PRODUCER = 16
STALL_SECONDS = 60.0
"""The final drain is abandoned after this long without progress."""
DRAIN_SECONDS = 600.0
"""Total time limit of the final drain."""
NODE_TIMEOUT_SECONDS = 5
QUEUE_ACK_TIMEOUT_SECONDS = 5
TRANSACTION_TIMEOUT_SECONDS = 5.0
MAX_POLL_INTERVAL_SECONDS = 4.0
FENCING_SECONDS = 45.0
"""The time by which a replaced or hung consumer must have lost its work. It allows for concurrent outages."""
EXPECTED_ERRORS = (DATABASE_OUTAGE, VALKEY_OUTAGE, KILLED_CLIENT, PAUSED_CLIENT)
PULSAR_OUTAGE = (
    r"ClientConnection:\d+ .*(Failed to establish connection|was not established|closed with ConnectError)"
    r"|(ClientImpl|BinaryProtoLookupService):\d+ .*(TimeOut|ConnectError|ResultDisconnected)"
    r"|sweep_pulsar_storage.* PulsarUnavailable"
)
"""Matches the errors that follow while the broker is paused or restarts."""
RESEND_SECONDS = 120
"""How long messages are kept for Pulsar's producers, whose resent entries are compared with the originals."""
SETTINGS = {
    "SCALABLE_SESSION_GRACE_SECONDS": "6",
    "SCALABLE_PULSAR_BACKUP_WINDOW_SECONDS": "0",
    "SCALABLE_OPERATION_LEASE_SECONDS": "6",
    "SCALABLE_OPERATION_SWEEP_SECONDS": "2",
    "SCALABLE_NODE_HEARTBEAT_SECONDS": "1",
    "SCALABLE_NODE_TIMEOUT_SECONDS": str(NODE_TIMEOUT_SECONDS),
    "SCALABLE_QUEUE_ACK_TIMEOUT_SECONDS": str(QUEUE_ACK_TIMEOUT_SECONDS),
}
"""Short timeouts, so that sessions and leases expire even in a short run."""


class Role(StrEnum):
    PRODUCER = "producer"
    STREAM = "stream"
    QUEUE = "queue"
    CHECKPOINT = "checkpoint"
    STREAM_PROCESSOR = "stream-processor"
    QUEUE_PROCESSOR = "queue-processor"
    BATCHING_PRODUCER = "batching-producer"
    UNBATCHED_PRODUCER = "unbatched-producer"
    EXCLUSIVE = "exclusive"
    FAILOVER = "failover"
    SHARED = "shared"
    KEY_SHARED = "key-shared"
    V5_PRODUCER = "v5-producer"
    V5_STREAM = "v5-stream"
    V5_QUEUE = "v5-queue"


CONSUMERS = (Role.STREAM, Role.QUEUE, Role.CHECKPOINT)
PROCESSORS = (Role.STREAM_PROCESSOR, Role.QUEUE_PROCESSOR)
PRODUCERS = (Role.PRODUCER, Role.BATCHING_PRODUCER, Role.UNBATCHED_PRODUCER, Role.V5_PRODUCER)
CLASSIC_ROLES = {
    Role.BATCHING_PRODUCER: 1,
    Role.UNBATCHED_PRODUCER: 1,
    Role.EXCLUSIVE: 1,
    Role.FAILOVER: 2,
    Role.SHARED: 2,
    Role.KEY_SHARED: SHARING_CONSUMERS,
}
V5_ROLES = {Role.V5_PRODUCER: 1, Role.V5_STREAM: 3, Role.V5_QUEUE: 1}
"""The roles of Apache Pulsar's own clients, and their numbers of processes."""


@dataclass(frozen=True)
class SoakPlan:
    seconds: float
    seed: int
    pulsar: bool = False
    pulsar_clients: bool = False
    segments: int = 0
    """The number of segments that the topic retains at the start, or 0 for a new topic."""
    transactions: bool = False
    min_transactions: int = 0
    """The faults continue beyond `seconds` until this many transactions have committed."""
    messages_per_second: float = 100.0
    """The combined rate of all producers."""
    mean_kill_pause_seconds: float = 3.0
    mean_application_fault_pause_seconds: float = 6.0
    mean_layout_change_pause_seconds: float = 2.0
    mean_move_pause_seconds: float = 2.0
    mean_interruption_pause_seconds: float = 4.0
    inspection_interval_seconds: float = 0.4

    @property
    def clients(self) -> dict[Role, int]:
        """The number of processes per role."""
        if self.transactions:
            several = {Role.STREAM: 2, Role.STREAM_PROCESSOR: SHARING_CONSUMERS, Role.QUEUE_PROCESSOR: 2}
            return dict.fromkeys((Role.PRODUCER, *CONSUMERS), 1) | several
        if self.pulsar_clients:
            roles = (
                dict.fromkeys((Role.PRODUCER, *CONSUMERS), 1) | {Role.STREAM: 2} | CLASSIC_ROLES | V5_ROLES
            )
            if self.segments:  # It would subscribe to every old segment again after each fault.
                del roles[Role.V5_QUEUE]
            return roles
        return {Role.PRODUCER: 4, Role.STREAM: SHARING_CONSUMERS, Role.QUEUE: 3, Role.CHECKPOINT: 1}

    def rate_of(self, role: Role) -> float:
        """Return the messages per second that one producer sends, or that one slow consumer can handle."""
        if role in PRODUCERS:
            return self.messages_per_second / sum(self.clients[each] for each in self.producers)
        postings = 2 * len(PROCESSORS) if self.transactions and role in CONSUMERS else 1
        return self.messages_per_second * postings / self.clients[role] / HANDLER_LOAD

    @property
    def initial_segments(self) -> int:
        if self.segments:
            return MAX_ACTIVE_SEGMENTS
        return 3 if self.transactions else 1

    @property
    def retention_seconds(self) -> int:
        """As short as possible, so that pruning and trimming race with the faults."""
        return RESEND_SECONDS if self.pulsar_clients else 0

    @property
    def producers(self) -> list[Role]:
        return [role for role in self.clients if role in PRODUCERS]

    @property
    def pulsar_consumers(self) -> list[Role]:
        return [role for role in self.clients if role in CLASSIC_ROLES | V5_ROLES and role not in PRODUCERS]

    @property
    def topics(self) -> tuple[TopicName, ...]:
        """The topics in the order in which data passes through them."""
        return (TRANSFERS, TOPIC) if self.transactions else (TOPIC,)

    @property
    def subscriptions(self) -> dict[Role, TopicName]:
        """The topic of each subscription. A subscription is named after its role."""
        return dict.fromkeys(PROCESSORS if self.transactions else (), TRANSFERS) | dict.fromkeys(
            (*CONSUMERS, *self.pulsar_consumers), TOPIC
        )


def transaction_plan(*, seconds: float, seed: int, min_transactions: int) -> SoakPlan:
    """Space the faults further apart, because most of them block work until a transaction times out."""
    return SoakPlan(
        seconds,
        seed,
        transactions=True,
        min_transactions=min_transactions,
        mean_kill_pause_seconds=8.0,
        mean_application_fault_pause_seconds=10.0,
        mean_layout_change_pause_seconds=4.0,
        inspection_interval_seconds=2.0,
        mean_interruption_pause_seconds=12.0,
    )


def old_topic_plan(*, seconds: float, seed: int, segments: int) -> SoakPlan:
    """Space the faults and inspections further apart, so that the replays make progress between them."""
    return SoakPlan(
        seconds,
        seed,
        segments=segments,
        mean_kill_pause_seconds=12.0,
        mean_application_fault_pause_seconds=20.0,
        mean_layout_change_pause_seconds=10.0,
        mean_move_pause_seconds=12.0,
        mean_interruption_pause_seconds=20.0,
        inspection_interval_seconds=30.0,
    )
