"""Migrations of Pulsar topics."""

from typing import Literal, TypedDict

from scalable.domain.migration import SubscriptionMode, WarningKind
from scalable.wire.rest.common import Error, Page


class MigrationWarning(TypedDict):
    """Something that would change for applications. It prevents the cut-over until resolved or accepted."""

    kind: WarningKind
    message: str


class MigrationSummary(TypedDict):
    """`producers` and `consumers` count the clients of the source's busiest partition.

    A subscription's type is null if Pulsar does not report it, and none was chosen.
    """

    topic: str
    source: str
    segments: int
    subscriptions: dict[str, SubscriptionMode | None]
    producers: int
    consumers: int
    warnings: list[MigrationWarning]


class MigrationPreview(MigrationSummary):
    """The result of a dry run. A Pulsar entry can hold many messages."""

    partitions: int
    entries: int
    sizeBytes: int


class MigrationPartition(TypedDict):
    """The progress of one partition. Its number is also the id of its parent segment."""

    partition: int
    copiedEntries: int
    remainingEntries: int
    copiedMessages: int
    copiedBytes: int
    verifiedMessages: int


class Migration(MigrationSummary):
    """A migration. If it is `blocked`, it waits to be resumed or cancelled, and `error` gives the reason."""

    state: Literal["COPYING", "READY", "VERIFYING", "TERMINATING", "COMPLETED", "CANCELLED"]
    blocked: bool
    error: Error | None
    partitions: list[MigrationPartition]
    createdAtMs: int
    endedAtMs: int | None


class MigrationPage(Page):
    """A page of migrations."""

    migrations: list[Migration]
