"""The paused subscriptions, as this node knows them. See docs/design/pauses.md."""

import uuid

from scalable.metadata import pauses as pause_metadata
from scalable.node.executor import Call
from scalable.node.notifier import notifier, pauses_key, resume_key
from scalable.services.subscriptions import pauses

POLL_SECONDS = 1.0
"""Bounds the delay after a lost notification, and after the end of a pause."""


class PausedSubscriptions:
    """A copy of all pauses, so that a delivery needs no query. Use it only on the event loop."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._subscription_ids = frozenset[int]()

    def __contains__(self, subscription_id: int) -> bool:
        return subscription_id in self._subscription_ids

    async def wait_until_resumed(self, subscription_id: int) -> None:
        with notifier.watch(resume_key(subscription_id)) as watch:
            while subscription_id in self:
                await watch.wait()

    async def run(self, node_id: uuid.UUID) -> None:
        """Follow the database until cancelled."""
        with notifier.watch(pauses_key()) as watch:
            while True:
                state = await self._call(pause_metadata.read_state, node_id)
                self.apply(state.subscription_ids)

                # A pause request returns once all nodes have confirmed it, so confirm only after `apply`.
                if state.confirmed_version != state.version:
                    await self._call(pause_metadata.confirm, node_id, state.version)
                if state.has_ended:
                    await self._call(pauses.remove_ended)
                await watch.wait(POLL_SECONDS)

    def apply(self, subscription_ids: frozenset[int]) -> None:
        """Pause exactly these subscriptions, and wake the consumers of those that are no longer paused."""
        resumed = self._subscription_ids - subscription_ids
        self._subscription_ids = subscription_ids
        notifier.fire(*map(resume_key, resumed))
