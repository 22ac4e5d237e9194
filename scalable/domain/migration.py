"""The states, copies and resulting layout of a migration from Pulsar (PIP-460)."""

from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Literal, NamedTuple

from scalable.domain.keyspace import FULL_RANGE
from scalable.domain.names import TopicName
from scalable.domain.topics import Layout, Segment

PERSISTENT_SCHEME = "persistent://"
SUBSCRIPTION_PREFIX = "scalable-migration-"
"""Starts the names of the subscriptions that migrations create in Pulsar."""
MAX_PARTITIONS = 256
"""Also limits the new segments, because each of them lists every partition as a parent."""

SubscriptionMode = Literal["STREAM", "KEY_SHARED", "QUEUE"]
AcceptableKind = Literal[
    "repeats",
    "retention",
    "ttl",
    "quota",
    "deduplication",
    "replication",
    "permissions",
    "partitions",
    "message_ids",
    "unsupported",
]
WarningKind = Literal["subscription_type", AcceptableKind]


class MigrationWarning(NamedTuple):
    """Something that the cut-over would change for applications."""

    kind: WarningKind
    message: str


class MigrationState(StrEnum):
    """A migration can be cancelled without any effect on the source until it is TERMINATING."""

    COPYING = "COPYING"
    READY = "READY"
    VERIFYING = "VERIFYING"
    TERMINATING = "TERMINATING"
    COMPLETED = "COMPLETED"
    CANCELLED = "CANCELLED"

    @property
    def is_cutting_over(self) -> bool:
        return self in {MigrationState.VERIFYING, MigrationState.TERMINATING}

    @property
    def is_finished(self) -> bool:
        return self in {MigrationState.COMPLETED, MigrationState.CANCELLED}


class Position(NamedTuple):
    """The address of a Pulsar entry. An entry holds a message, a batch, a chunk or a marker."""

    ledger_id: int
    entry_id: int

    def __str__(self) -> str:
        return f"{self.ledger_id}:{self.entry_id}"


@dataclass(slots=True)
class PartitionCopy:
    """How much of a partition is copied and verified. The checksums run over the stored batches."""

    last_copied: Position | None = None
    last_stored_at_us: int = 0
    copied_entries: int = 0
    remaining_entries: int = 0
    copied_messages: int = 0
    copied_bytes: int = 0
    copied_checksum: int = 0
    verified_messages: int = 0
    verified_checksum: int = 0


def source_name(name: TopicName) -> str:
    return PERSISTENT_SCHEME + name.path


def parse_source(text: str) -> TopicName:
    """Parse the name of a Pulsar topic, with or without its scheme. Raises InvalidName."""
    plain = text.removeprefix(PERSISTENT_SCHEME)
    return TopicName.resolve(text if "://" in plain else plain)


def migrated_layout(initial: Layout, *, partitions: int, started_at_ms: int, now_ms: int) -> Layout:
    """Add one sealed parent per partition to an initial layout.

    Each parent covers all hashes, because Pulsar's producers can route any key to any partition.
    """
    parent_ids = tuple(range(partitions))
    children = {
        segment_id + partitions: replace(
            segment, segment_id=segment_id + partitions, parent_ids=parent_ids, created_epoch=1
        )
        for segment_id, segment in initial.segments.items()
    }

    parents = {
        segment_id: Segment(segment_id, FULL_RANGE, created_at_ms=started_at_ms).sealed(
            child_ids=tuple(children), epoch=1, now_ms=now_ms
        )
        for segment_id in parent_ids
    }

    return Layout(1, partitions + len(children), parents | children)
