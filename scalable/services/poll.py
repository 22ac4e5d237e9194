"""Read the versions of the resources that a node's clients wait for.

Each function takes ids as the notifier's keys spell them, and runs one statement. It returns a version for
each id, or None if the resource does not exist. Versions can only be compared for equality.
"""

from collections.abc import Sequence

from django.conf import settings

from scalable.metadata import controller, poll
from scalable.storage.registry import get_storage
from scalable.storage.types import LogBounds

EXISTS = "exists"
"""The only version of a resource whose waiters just need to learn of its deletion."""


def read_segments(ids: Sequence[str]) -> Sequence[LogBounds | None]:
    return get_storage().poll_logs(*_split_pairs(ids))


def read_queues(ids: Sequence[str]) -> Sequence[object]:
    return get_storage().poll_queues(*_split_pairs(ids))


def read_subscriptions(ids: Sequence[str]) -> Sequence[object]:
    return get_storage().poll_subscriptions(list(map(int, ids)))


def read_topics(ids: Sequence[str]) -> Sequence[object]:
    """A new layout needs no version here, because it changes those of the subscriptions and segments."""
    return [EXISTS if exists else None for exists in poll.topics_exist(list(map(int, ids)))]


def read_topologies(ids: Sequence[str]) -> Sequence[object]:
    return poll.read_topologies(list(map(int, ids)))


def read_namespaces(ids: Sequence[str]) -> Sequence[object]:
    return poll.read_namespaces(list(ids))


def read_nodes(_: Sequence[str]) -> Sequence[object]:
    return [controller.placement_urls(timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS)]


def _split_pairs(ids: Sequence[str]) -> tuple[list[int], list[int]]:
    """Split ids of the form `12:3` into the first numbers and the second numbers."""
    first_numbers = []
    second_numbers = []
    for pair in ids:
        first, second = pair.split(":")
        first_numbers.append(int(first))
        second_numbers.append(int(second))
    return first_numbers, second_numbers
