"""Fetch only the messages that a worker can start soon. See docs/design/queues.md#workers.

A worker has one *slot* per handler that may run. Its *demand* is the number of messages that it wants. Each
socket has a *window*, which turns the demand into a limit on the messages that the server sends. A window is
*closed* while it has no messages and allows none. To *wake* a window is to make its socket call `update`.

Example: a worker with 4 slots has finished 100 messages in the last period, and 1 slot is free. It wants 101
messages. Then all handlers become slow, and two periods later it wants none. Its windows *return* their
buffered messages to the server, so that other workers can have them.
"""

from collections.abc import Callable

PERIOD_SECONDS = 0.5
"""A worker prefetches as many messages as it has recently finished in this time."""


class Demand:
    """How many messages a worker wants. All sockets of its consumer share one instance."""

    def __init__(self, slots: int) -> None:
        self.slots = self.free_slots = slots

        self.windows: set[MessageWindow] = set()
        self.closed: set[MessageWindow] = set()
        """The windows that have no messages and expect none, so that only the worker can wake them."""
        self.passed_over: dict[MessageWindow, None] = {}
        """The windows that had to return their messages, longest waiting first."""
        self.favoured: MessageWindow | None = None
        """The only window that may open. Otherwise the topic that answers first would get every slot."""

        self.unfinished_delay_ms = 0
        """How long the started messages must wait for another worker, once this one has stopped."""
        self._finished = 0
        """How many handlers have finished in the current period, of those that took less than a period."""
        self._previously_finished = 0
        """The same number for the previous period."""
        self._is_stopped = False

    @property
    def messages(self) -> int:
        """One message for each free slot, and as many more as the worker finishes in a period."""
        if self._is_stopped:
            return 0
        return self.free_slots + max(self._finished, self._previously_finished)

    def on_started(self) -> None:
        """Count a handler that has taken a slot. A favoured window has then had its turn."""
        self.free_slots -= 1
        if self.favoured is not None:
            self._end_favour()

    def on_finished(self, duration_seconds: float) -> None:
        """Free the slot of a handler that ran for `duration_seconds`, and let the windows fetch more."""
        # The worker wanted nothing until now. Offer the free slot to the window that has waited longest.
        if self.passed_over and not self.messages:
            self.favoured = next(iter(self.passed_over))
            del self.passed_over[self.favoured]

        self.free_slots += 1
        if duration_seconds < PERIOD_SECONDS:
            self._finished += 1
        self._wake_closed()

    def end_period(self) -> None:
        """Start a new period, and have each window check whether it holds too many messages."""
        self._previously_finished = self._finished
        self._finished = 0

        self._end_favour()
        for window in self.windows:
            window.review(is_busy=self._is_stopped or not self.free_slots)

    def stop(self) -> None:
        """Want no more messages, and have the windows return those that they hold."""
        self._is_stopped = True
        self.end_period()

    def _end_favour(self) -> None:
        """Let all windows open again."""
        self.favoured = None
        if self.messages:
            self._wake_closed()

    def _wake_closed(self) -> None:
        while self.closed:
            self.closed.pop().wake()


class MessageWindow:
    """Keeps one socket's deliveries within the demand, as `ReceiveWindow` keeps them within the memory."""

    def __init__(self, demand: Demand, wake: Callable[[], None]) -> None:
        self._demand = demand
        self.wake = wake
        demand.windows.add(self)

        self.received = 0
        """How many messages the socket has received since it opened."""
        self._limit: int | None = None
        """The server sends messages until `received` reaches this number. None until the first `update`."""
        self._wanted = 0
        """The demand at the last `update`, or 0 if another window was favoured then."""
        self._supply = 0
        """The messages that are buffered, or that the server may still send."""
        self._may_return = False
        """Whether the last `review` found too many messages while the worker could start none."""

    def close(self) -> None:
        """Leave the demand, because the socket has ended."""
        self._demand.windows.discard(self)
        self._demand.closed.discard(self)
        self._demand.passed_over.pop(self, None)

    def on_taken(self) -> None:
        """Count a message that the worker has taken. Ask for more once only half of the demand is left."""
        self._supply -= 1
        if self._supply * 2 <= self._wanted:
            self.wake()

    def review(self, *, is_busy: bool) -> None:
        """Wake the socket if it has too much supply, so that it lowers its limit.

        If the worker `is_busy`, and so cannot start a message, the socket may also return its messages.
        """
        if self._is_excess(self._supply):
            self._may_return = is_busy
            self.wake()

    def must_return(self, buffered: int) -> bool:
        """Return whether the buffered messages should go to other workers. Call this before `update`."""
        must_return = self._may_return and self._is_excess(buffered)
        self._may_return = False
        if must_return:
            self._demand.passed_over[self] = None
        return must_return

    def update(self, buffered: int) -> int | None:
        """Return the socket's new limit, given its number of `buffered` messages, or None for no change.

        The limit moves only if the supply is at most half of the demand, or more than twice the demand. That
        saves a frame per message.
        """
        previous_limit = self._limit
        may_open = self._demand.favoured in (None, self)
        self._wanted = self._demand.messages if may_open else 0

        # How many more messages the server may send under the current limit.
        expected = max(0, (previous_limit or 0) - self.received)
        supply = buffered + expected
        is_short = supply * 2 <= self._wanted
        if previous_limit is None or is_short or self._is_excess(supply):
            expected = max(0, self._wanted - buffered)
            self._limit = self.received + expected

        self._supply = buffered + expected
        if not self._supply:
            self._demand.closed.add(self)
        return None if self._limit == previous_limit else self._limit

    def _is_excess(self, messages: int) -> bool:
        return messages > 2 * self._demand.messages
