"""Lifecycle helpers shared by producers, consumers and watches."""

import asyncio
from time import monotonic


def require_new(client_type: str, *, started: bool = False, ended: bool = False) -> None:
    """Raise RuntimeError if the client was already started or closed."""
    if ended:
        raise RuntimeError(f"This {client_type} is closed and cannot be restarted. Create a new one.")
    if started:
        raise RuntimeError(f"This {client_type} is already started. Use either start() or `async with`.")


class Yielder:
    """Lets background tasks run during calls that would otherwise return without suspending."""

    INTERVAL_SECONDS = 0.01
    LOOP_ITERATIONS = 10
    """A frame passes through several tasks between the socket and the application, one per iteration."""

    def __init__(self) -> None:
        self.due_at = 0.0

    def make_due(self) -> None:
        """Yield in the next call, because a background task has urgent work."""
        self.due_at = 0.0

    def postpone(self) -> None:
        """Record that the background tasks have just run."""
        self.due_at = monotonic() + self.INTERVAL_SECONDS

    async def yield_if_due(self) -> None:
        if monotonic() >= self.due_at:
            for _ in range(self.LOOP_ITERATIONS):
                await asyncio.sleep(0)
            self.postpone()
