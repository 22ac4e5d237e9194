"""The storage policy, which selects where a topic stores the payloads of new batches, and its problems."""

from typing import Literal, NamedTuple, cast

from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.diagnosis.problems import Finding, Resource

StorageBackend = Literal["postgres", "pulsar"]
StorageSource = Literal["topic", "namespace", "server", "system"]


class StoragePolicy(NamedTuple):
    """The effective backend and the level that selects it."""

    backend: StorageBackend
    source: StorageSource


def resolve_storage(tenant: str, *, topic: str = "", namespace: str, server: str) -> StoragePolicy:
    """Select the most specific backend. An empty string inherits."""
    if tenant == SYSTEM_TENANT:  # Load reports and autoscaling must work while Pulsar is down.
        return StoragePolicy("postgres", "system")
    if topic:
        return StoragePolicy(cast(StorageBackend, topic), "topic")
    if namespace:
        return StoragePolicy(cast(StorageBackend, namespace), "namespace")
    return StoragePolicy(cast(StorageBackend, server), "server")


# Problems

INLINE_SUBJECT = "storage"
MIN_INLINE_BYTES_PER_SECOND = 4_096
"""About 350 MB a day. Less is no burden on the database."""
LARGE_BATCHES_WAIT_MS = 120_000
"""Large batches are briefly inline after a split, a restart or a change of the policy."""


class WriteRates(NamedTuple):
    """A topic's recent bytes per second. `small` and `large` are the parts that stayed in PostgreSQL.

    A batch is small if it is below the inline threshold. `small_batch_bytes` is the mean size of those.
    """

    total: float
    small: float
    large: float
    small_batch_bytes: int


def is_mostly_inline(rates: WriteRates, *, is_reported: bool) -> bool:
    """A problem ends at lower values than it starts, so that a topic near them does not flap."""
    inline_rate = rates.small + rates.large
    if is_reported:
        return inline_rate > rates.total / 3 and inline_rate >= MIN_INLINE_BYTES_PER_SECOND / 10
    return inline_rate > rates.total / 2 and inline_rate >= MIN_INLINE_BYTES_PER_SECOND


def describe_inline_batches(resource: Resource, rates: WriteRates, *, inline_bytes: int) -> Finding:
    effect = "The topic's policy is Pulsar, but most of its new bytes stay in PostgreSQL"
    if rates.large > rates.small:
        return Finding(
            "storage",
            "warning",
            resource,
            f"{effect}, although its batches are large enough.",
            "Read the reason in the metric scalable_pulsar_inline_batches_total. If it is `large`, raise the"
            " brokers' maxMessageSize or send smaller batches. If it is `producer_limit`, add nodes.",
            {"cause": "large_batches"},
            INLINE_SUBJECT,
            wait_ms=LARGE_BATCHES_WAIT_MS,
        )

    # The largest power of two that is at most half of the mean, so that most batches exceed it.
    suggested_bytes = (1 << rates.small_batch_bytes.bit_length()) // 4
    return Finding(
        "storage",
        "warning",
        resource,
        f"{effect}, because its batches are smaller than {inline_bytes:,} bytes.",
        f"Set SCALABLE_PULSAR_INLINE_BYTES={suggested_bytes} on all processes, which makes small sends"
        " slower, or send larger batches. If PostgreSQL can keep these bytes, set the topic's storage"
        " backend to postgres.",
        {"cause": "small_batches", "suggestedInlineBytes": suggested_bytes},
        INLINE_SUBJECT,
    )


def describe_lost_payloads(resource: Resource, *, messages: int, segments: int) -> Finding:
    return Finding(
        "loss",
        "critical",
        resource,
        f"Pulsar has lost the payloads of {messages:,} of the topic's messages. Consumers stop at them.",
        "Check that the server uses the right Pulsar cluster, and restore its ledgers if you can. Otherwise,"
        " skip the lost batches, restart the consumers that stopped, and send the messages again.",
        {"cause": "missing_in_pulsar", "messages": messages, "segments": segments},
        "pulsar",
    )
