"""Share an ordered worker's handlers between new messages, retries and keys that catch up.

A *lane* is a queue of the message keys that are ready for a handler. A key's oldest message decides its lane:

* `new`: the message comes straight from the log.
* `retries`: the message has been attempted before.
* `catching_up`: the message had to wait on the server, for example behind a failed message of its key.

For example, after an outage, thousands of retries may be due. New messages still get `NEW_SHARE` of the
handlers' time.
"""

from collections import OrderedDict
from typing import Generic, TypeVar

from scalable.domain.subscriptions.pending import NEW_SHARE

KeyT = TypeVar("KeyT")


class Lane(Generic[KeyT]):
    """One kind of work. Its `usage` is the handler time that it has had, divided by its share."""

    def __init__(self, share: float) -> None:
        self.share = share
        """The fraction of the handlers' time that this lane gets while all lanes have work."""
        self.usage = 0.0
        self.running = 0
        """How many handlers are running for this lane."""
        self.ready: OrderedDict[KeyT, None] = OrderedDict()
        """The keys that wait for a handler, oldest first."""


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
        """How many retries may run at once."""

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
        """Take the next key of the lane that is furthest below its share. Return None if no key may start."""
        ready_lanes = [lane for lane in self._all if lane.ready]
        if self.retries.ready and self.retries.running >= self._retry_limit:
            ready_lanes.remove(self.retries)
        if not ready_lanes:
            return None

        # Among lanes with the same usage, choose the one that runs the fewest handlers for its share.
        chosen_lane = min(ready_lanes, key=lambda lane: (lane.usage, lane.running / lane.share))
        # Raise the usage of the lanes that could not start a key. Otherwise a lane that has been idle for an
        # hour would get all handlers until it had made up for that hour.
        for lane in self._all:
            lane.usage = max(lane.usage, chosen_lane.usage)

        key, _ = chosen_lane.ready.popitem(last=False)
        return key
