"""Migrations of Pulsar topics."""

from typing import Literal, TypedDict

from scalable.domain.in_place_migration.refusals import RefusalKind
from scalable.domain.migration import SubscriptionMode, WarningKind
from scalable.wire.rest.common import Error, Page


class MigrationWarning(TypedDict):
    """Something that would change for applications. It prevents the cut-over until resolved or accepted."""

    kind: WarningKind
    message: str


class MigrationRefusal(TypedDict):
    """A reason against a migration in place."""

    kind: RefusalKind
    problem: str
    remedy: str


class InPlaceMigration(TypedDict):
    """What applies only to a migration within an attached cluster. The other lists have whole sentences.

    Only a preview has `refusals`. `applications` says what they must change. `findings` are what the worker
    has met unexpectedly.
    """

    refusals: list[MigrationRefusal]
    kept: list[str]
    lost: list[str]
    applications: list[str]
    notes: list[str]
    findings: list[str]


class MigrationSummary(TypedDict):
    """`producers` and `consumers` count the clients of the source's busiest partition.

    A subscription's type is null if Pulsar does not report it, and none was chosen. `inPlace` is null
    for a migration that copies the topic to this server. One in place copies no entry, has no `warnings`, and
    its subscription types only advise which consumer to use.
    """

    topic: str
    source: str
    segments: int
    subscriptions: dict[str, SubscriptionMode | None]
    producers: int
    consumers: int
    warnings: list[MigrationWarning]
    inPlace: InPlaceMigration | None


class MigrationPreview(MigrationSummary):
    """The result of a dry run. `entries` and `sizeBytes` would be copied. An entry can hold many messages."""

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
    """A migration. If it is `blocked`, it waits to be resumed or cancelled, and `error` gives the reason.

    A copy is COPYING, READY, VERIFYING and TERMINATING. A migration in place is PREPARING, MIGRATING,
    COPYING_POLICIES and VERIFYING. It is never blocked: it retries after an `error`, or has FAILED.
    """

    state: Literal[
        "COPYING",
        "READY",
        "PREPARING",
        "MIGRATING",
        "COPYING_POLICIES",
        "VERIFYING",
        "TERMINATING",
        "COMPLETED",
        "FAILED",
        "CANCELLED",
    ]
    blocked: bool
    error: Error | None
    partitions: list[MigrationPartition]
    createdAtMs: int
    endedAtMs: int | None


class MigrationPage(Page):
    """A page of migrations."""

    migrations: list[Migration]
