"""Find what a cut-over would change for applications. The operator must resolve or accept each warning."""

from collections.abc import Iterable, Iterator, Sequence
from math import inf

from scalable.domain.configuration.settings import RETENTION
from scalable.domain.errors import CutOverRefused
from scalable.domain.migration import MigrationWarning
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.quotas import Quota
from scalable.domain.schemas import SchemaVersion
from scalable.metadata import namespaces, quotas
from scalable.metadata.configuration import overrides
from scalable.metadata.migration import MigrationDetails
from scalable.pulsar.source import Partition, Policies
from scalable.pulsar.source_reader import Page
from scalable.services.policies import get_setting
from scalable.services.schemas.registry import find_problem


def list_warnings(details: MigrationDetails) -> list[MigrationWarning]:
    return [*_check_subscriptions(details), *details.policy_warnings, *details.usage_warnings]


def require_accepted(details: MigrationDetails) -> None:
    """Raise CutOverRefused if a warning is not accepted."""
    unaccepted = [warning for warning in list_warnings(details) if warning.kind not in details.accepted]
    if unaccepted:
        raise CutOverRefused(
            warnings=" ".join(f"[{warning.kind}] {warning.message}" for warning in unaccepted)
        )


def _check_subscriptions(details: MigrationDetails) -> Iterator[MigrationWarning]:
    for name, mode in details.subscriptions.items():
        if mode is None:
            message = f"Pulsar does not report the type of subscription {name}. Choose one."
            yield MigrationWarning("subscription_type", message)

    if details.has_batches is not False:
        for name, entries in details.backlogs.items():
            yield MigrationWarning(
                "repeats",
                f"Subscription {name} has a backlog (entries: {entries}). If it has acknowledged only a part "
                "of a batch, it receives that part again. Let its consumers finish the backlog.",
            )


# Policies and other topics, which are not copied

MAX_NAMED_TOPICS = 100


def check_retry_topics(topics: Sequence[str]) -> Iterator[MigrationWarning]:
    """Warn even of empty ones, because a job can fail until the consumers stop."""
    if not topics:
        return

    named = ", ".join(topics[:MAX_NAMED_TOPICS])
    more = f" and {len(topics) - MAX_NAMED_TOPICS} more" if len(topics) > MAX_NAMED_TOPICS else ""
    yield MigrationWarning(
        "unsupported",
        f"The messages in these retry and dead-letter topics are not copied: {named}{more}. "
        "Let the consumers finish them before the cut-over, or migrate these topics too.",
    )


def compare_policies(
    name: TopicName, policies: Policies, partitions: Sequence[Partition]
) -> Iterator[MigrationWarning]:
    """Compare the source with what the new topic would inherit from its namespace."""
    namespace = NamespaceName(name.tenant, name.namespace)
    namespace_id = namespaces.read(name.tenant, name.namespace).namespace_id
    quota = Quota.resolve(None, quotas.read_namespace_override(namespace_id))
    yield from _compare_lifetimes(namespace, quota, policies)

    if any(partition.backlog_quota_bytes is not None for partition in partitions):
        message = "The source's backlog quota is not copied. It can stop producers if the copy falls behind."
        yield MigrationWarning("quota", message)
    if quota.limits_topic_size or quota.total_storage_bytes or quota.subscription_expiry_seconds:
        message = f"The quotas of {namespace} can reject producers, or delete messages and subscriptions."
        yield MigrationWarning("quota", message)

    if any(partition.is_deduplicated for partition in partitions):
        yield MigrationWarning(
            "deduplication",
            "The source deduplicates messages. The new topic does not know the producers' last sequence ids, "
            f"and deduplicates only if that is on for {namespace}.",
        )
    elif overrides.read(namespace, "deduplication").own:
        message = f"Unlike the source, {namespace} drops a message whose sequence id does not ascend."
        yield MigrationWarning("deduplication", message)

    if any(partition.is_replicated for partition in partitions):
        yield MigrationWarning("replication", "The source's geo-replication is not copied.")
    if policies.roles:
        yield MigrationWarning(
            "permissions",
            f"The permissions of these roles are not copied: {', '.join(policies.roles)}. "
            "Grant them, and give each subscription to its role after the cut-over.",
        )


def _compare_lifetimes(
    namespace: NamespaceName, quota: Quota, policies: Policies
) -> Iterator[MigrationWarning]:
    """A duration of `inf` means that there is no limit, and None that Pulsar does not report it."""
    ttl_seconds = quota.message_ttl_seconds or inf
    retention_seconds = get_setting(scope=namespace, setting=RETENTION).effective.value

    # Unlike in Pulsar, a TTL also deletes acknowledged messages.
    kept_seconds = min(inf if retention_seconds < 0 else retention_seconds, ttl_seconds)
    source_kept_seconds = inf if policies.retention_seconds is None else policies.retention_seconds
    if kept_seconds < source_kept_seconds:
        yield MigrationWarning(
            "retention",
            f"The source's retention is {_describe(policies.retention_seconds)}, but the new topic deletes "
            f"consumed messages {_describe(kept_seconds)} after they were published. "
            f"Raise the retention of {namespace}, and its message TTL if it has one.",
        )

    if ttl_seconds != policies.ttl_seconds:
        yield MigrationWarning(
            "ttl",
            f"The message TTL is {_describe(policies.ttl_seconds)} in the source, "
            f"but {_describe(ttl_seconds)} in {namespace}.",
        )


def _describe(seconds: float | None) -> str:
    if seconds is None:
        return "unknown"
    return "unlimited" if seconds == inf else f"{seconds:,.0f} seconds"


# How applications use the source. These warnings stay when the applications stop for the cut-over.

PARTITIONS_ADDED = MigrationWarning(
    "partitions",
    "Partitions were added during the copy. As in Pulsar, a key that moved to another partition is ordered "
    "only within each partition.",
)
READERS = MigrationWarning(
    "message_ids", "The source has readers. All message ids change, so they cannot resume at a stored id."
)


def note_partitions(details: MigrationDetails, partitions: Sequence[Partition]) -> None:
    if 0 < len(details.partitions) < len(partitions):
        _note(details, PARTITIONS_ADDED)

    for partition in partitions:
        if partition.has_readers:
            _note(details, READERS)
        _note_unsupported(details, "compaction", [partition.is_compacted])
        _note_unsupported(
            details, "sticky hash ranges", (cursor.is_sticky for cursor in partition.cursors.values())
        )

        for name, cursor in partition.cursors.items():
            if cursor.is_failover and len(partitions) > 1:
                message = f"Failover subscription {name} gets one active consumer, not one per partition."
                _note(details, MigrationWarning("partitions", message))


def note_page(details: MigrationDetails, page: Page) -> None:
    headers = [entry.sent.metadata for entry in page.entries]
    batch_headers = [header for header in headers if header.num_messages_in_batch > 1]
    details.has_batches = details.has_batches or bool(batch_headers)

    _note_unsupported(details, "encrypted batches", (header.encryption_keys for header in batch_headers))
    _note_unsupported(details, "chunking", (header.num_chunks_from_msg > 1 for header in headers))
    _note_unsupported(
        details, "replication clusters of a message", (header.replicate_to for header in headers)
    )


def note_schemas(details: MigrationDetails, versions: Sequence[SchemaVersion]) -> None:
    for version in versions:
        if problem := find_problem(version.schema):
            message = (
                f"Schema version {version.version} is invalid: {problem}. "
                "Its messages are copied, but consumers will not get its definition."
            )
            _note(details, MigrationWarning("unsupported", message))


def _note_unsupported(details: MigrationDetails, feature: str, uses: Iterable[object]) -> None:
    if any(uses):
        message = f"An application has used {feature}, which the new topic refuses."
        _note(details, MigrationWarning("unsupported", message))


def _note(details: MigrationDetails, warning: MigrationWarning) -> None:
    if warning not in details.usage_warnings:
        details.usage_warnings.append(warning)
