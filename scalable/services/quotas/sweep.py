"""Periodic enforcement of quotas, message TTL, subscription expiry and free disk space."""

import logging
import math
import random
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial

from scalable.domain.errors import TopicNotFound
from scalable.domain.topics.quotas import QuotaUsage
from scalable.metadata.engine.deadlines import limit_statements
from scalable.metadata.topics import quotas as metadata
from scalable.services.quotas import eviction
from scalable.services.quotas.expiry import expire_subscriptions
from scalable.services.quotas.usage import measure_namespace
from scalable.storage.postgres import disk
from scalable.storage.registry import get_storage

logger = logging.getLogger(__name__)

MAX_TRIMMED_TOPICS = 100


def sweep_quotas(*, seconds: float) -> None:
    """Enforce the limits of topics and namespaces for about `seconds`.

    The order is random, so a slow or failing topic cannot starve the others.
    """
    deadline = time.monotonic() + seconds
    steps: list[Callable[[], None]] = [partial(_sweep_topic, key) for key in metadata.limited_topic_ids()]
    steps += [partial(_sweep_namespace, key, limit) for key, _, limit in metadata.limited_namespaces()]
    random.shuffle(steps)
    for step in steps:
        try:
            with suppress(TopicNotFound):
                step()
        except Exception:
            logger.exception("Quota sweep failed in %r", step)
        if time.monotonic() >= deadline:
            return


@limit_statements(math.inf)  # A vacuum takes as long as the table is large.
def reclaim_disk_space() -> None:
    """If the disk is nearly full, recover the space of deleted messages, then trim acknowledged ones."""
    if not disk.is_tight():
        return
    disk.vacuum()
    if size_bytes := disk.measure().reclaim_bytes:
        _trim_topics(get_storage().topic_sizes(), size_bytes)
        disk.vacuum()


def _sweep_topic(incarnation: int) -> None:
    topic = metadata.read(incarnation)
    expire_subscriptions(topic)
    if topic.quota.message_ttl_seconds is not None:
        eviction.expire_messages(incarnation)
    if topic.quota.limits_topic_size:
        eviction.enforce_size(incarnation)


def _sweep_namespace(namespace_id: int, limit_bytes: int) -> None:
    sizes = measure_namespace(namespace_id)
    _trim_topics(sizes, QuotaUsage("total_storage", sum(sizes.values()), limit_bytes).reclaim_bytes)


def _trim_topics(sizes: Mapping[int, int], size_bytes: int) -> None:
    """Delete about `size_bytes` of acknowledged messages, starting with the largest topics."""
    candidates = [incarnation for incarnation, size in sizes.items() if size]
    # Sample the smaller topics too, because the largest may have nothing acknowledged.
    largest, others = candidates[:MAX_TRIMMED_TOPICS], candidates[MAX_TRIMMED_TOPICS:]
    for incarnation in largest + random.sample(others, min(len(others), MAX_TRIMMED_TOPICS)):
        if size_bytes <= 0:
            return
        with suppress(TopicNotFound):
            eviction.trim_acknowledged(incarnation, target_bytes=sizes[incarnation] - size_bytes)
        size_bytes -= max(0, sizes[incarnation] - sum(get_storage().sizes(incarnation=incarnation).values()))
