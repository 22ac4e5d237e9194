"""The paused subscriptions, as this node knows them. See docs/design/ordered-delivery.md#pauses."""

import uuid
from collections import Counter
from collections.abc import Callable

from scalable.metadata import pauses as pause_metadata
from scalable.node.executor import Call
from scalable.node.notifier import notifier, pause_key, pauses_key
from scalable.node.rate_limits import RateLimits
from scalable.services import write_pauses
from scalable.services.subscriptions import pauses

POLL_SECONDS = 1.0
"""Bounds the delay after a lost notification, and after the end of a pause."""


class PausedSubscriptions:
    """A copy of all pauses, so that a delivery needs no query. Use it only on the event loop."""

    def __init__(self, call: Call, rate_limits: RateLimits) -> None:
        self._call = call
        self._rate_limits = rate_limits
        self._subscription_ids = frozenset[int]()
        self._prefetchers: dict[object, tuple[int, Callable[[], int]]] = {}
        """The arguments of `track_prefetch`, by consumer."""

    def __contains__(self, subscription_id: int) -> bool:
        return subscription_id in self._subscription_ids

    async def wait_until_resumed(self, subscription_id: int) -> None:
        with notifier.watch(pause_key(subscription_id)) as watch:
            while subscription_id in self:
                await watch.wait()

    def track_prefetch(self, consumer: object, subscription_id: int, get_limit: Callable[[], int]) -> None:
        """Note a consumer that cannot be told of a pause, and may prefetch `get_limit()` messages."""
        self._prefetchers[consumer] = subscription_id, get_limit

    def forget_prefetch(self, consumer: object) -> None:
        self._prefetchers.pop(consumer, None)

    def _sum_prefetch_limits(self) -> Counter[int]:
        limits = Counter[int]()
        for subscription_id, get_limit in self._prefetchers.values():
            limits[subscription_id] += get_limit()
        return limits

    async def run(self, node_id: uuid.UUID) -> None:
        """Follow the database until cancelled, and keep the prefetch limits in the node's row current."""
        stored_limits = None
        with notifier.watch(pauses_key()) as watch:
            while True:
                state = await self._call(pause_metadata.read_state, node_id)
                self.apply(state.subscription_ids)
                self._rate_limits.apply(state.rate_limits)

                # A pause request returns once all nodes have confirmed it, so confirm only after `apply`.
                if state.confirmed_version != state.version:
                    await self._call(pause_metadata.confirm, node_id, state.version)
                if state.has_ended:
                    await self._call(pauses.remove_ended)
                    await self._call(write_pauses.remove_ended)

                limits = self._sum_prefetch_limits()
                if limits != stored_limits or state.lacks_prefetch_limits:
                    await self._call(pause_metadata.write_prefetch_limits, node_id, limits)
                    stored_limits = limits

                await watch.wait(POLL_SECONDS)

    def apply(self, subscription_ids: frozenset[int]) -> None:
        """Pause exactly these subscriptions, and wake the consumers of those that have changed."""
        changed_ids = self._subscription_ids ^ subscription_ids
        self._subscription_ids = subscription_ids
        notifier.fire(*map(pause_key, changed_ids))
