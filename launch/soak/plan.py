"""Participants, rates and timeouts of the soak test."""

from dataclasses import dataclass
from enum import StrEnum

from scalable.domain.names import TopicName

TOPIC = TopicName("public", "default", "soak")
NODES, WORKERS = 2, 2
MIN_ACTIVE_SEGMENTS, MAX_ACTIVE_SEGMENTS = 1, 6
KEYS_PER_PRODUCER = 16
STALL_SECONDS = 60.0
"""The final drain is abandoned after this long without progress."""
DRAIN_SECONDS = 600.0
"""Total time limit of the final drain."""
NODE_TIMEOUT_SECONDS = 5
QUEUE_ACK_TIMEOUT_SECONDS = 5
MAX_POLL_INTERVAL_SECONDS = 4.0
FENCING_SECONDS = 45.0
"""The time by which a replaced or hung consumer must have lost its work. It allows for concurrent outages."""
SETTINGS = {
    "SCALABLE_SESSION_GRACE_SECONDS": "6",
    "SCALABLE_OPERATION_LEASE_SECONDS": "6",
    "SCALABLE_OPERATION_SWEEP_SECONDS": "2",
    "SCALABLE_HANDOVER_SECONDS": "5",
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


CONSUMERS = {Role.STREAM: 3, Role.QUEUE: 3, Role.CHECKPOINT: 1}
"""The number of consumers per role. Each subscription is named after its role."""
PRODUCERS = 4


@dataclass(frozen=True)
class SoakPlan:
    seconds: float
    seed: int
    messages_per_second: float = 100.0
    """The combined rate of all producers."""
    mean_kill_pause_seconds: float = 3.0
    mean_application_fault_pause_seconds: float = 6.0
    mean_layout_change_pause_seconds: float = 2.0
    mean_interruption_pause_seconds: float = 4.0
