"""Share an ordered worker's handlers between new messages, retries and keys that catch up."""

from collections import OrderedDict
from typing import Generic, TypeVar

from scalable.domain.subscriptions.pending import NEW_SHARE

KeyT = TypeVar("KeyT")


class Lane(Generic[KeyT]):
    """One kind of work. Its `usage` is the handler time that it has had, divided by its share."""

    def __init__(self, share: float) -> None:
        self.share = share
        self.usage = 0.0
        self.running = 0
        self.ready: OrderedDict[KeyT, None] = OrderedDict()


class Lanes(Generic[KeyT]):
    """Weighted fair queueing. It counts time, because one timeout can outlast a thousand successes.

    A running handler cannot be taken back, so the retries also have a limit. It is half of the handlers
    after a retry has failed, and each success raises it by one. One of several handlers always stays free.
    """

    def __init__(self, handlers: int) -> None:
        self.new = Lane[KeyT](NEW_SHARE)
        self.retries = Lane[KeyT]((1 - NEW_SHARE) / 2)
        self.catching_up = Lane[KeyT]((1 - NEW_SHARE) / 2)
        self._all = self.retries, self.catching_up, self.new

        self._charged_at = 0.0

        self._lowest_retry_limit = max(1, handlers // 2)
        self._highest_retry_limit = max(1, handlers - 1)
        self._retry_limit = self._lowest_retry_limit

    def on_retry_ended(self, *, has_failed: bool) -> None:
        if has_failed:
            self._retry_limit = self._lowest_retry_limit
        else:
            self._retry_limit = min(self._retry_limit + 1, self._highest_retry_limit)

    def charge(self, now: float) -> None:
        """Count the time of the running handlers. Call this before `pop`, and before one of them ends."""
        elapsed_seconds = now - self._charged_at
        self._charged_at = now
        for lane in self._all:
            if lane.running:
                lane.usage += lane.running * elapsed_seconds / lane.share

    def pop(self) -> KeyT | None:
        """Take the next key of the lane that is furthest below its share."""
        ready_lanes = [lane for lane in self._all if lane.ready]
        if self.retries.ready and self.retries.running >= self._retry_limit:
            ready_lanes.remove(self.retries)
        if not ready_lanes:
            return None

        chosen_lane = min(ready_lanes, key=lambda lane: (lane.usage, lane.running / lane.share))
        for lane in self._all:  # A lane without work saves nothing up for later.
            lane.usage = max(lane.usage, chosen_lane.usage)

        key, _ = chosen_lane.ready.popitem(last=False)
        return key
