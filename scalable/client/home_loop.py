"""Keep an asyncio client in the event loop that runs its tasks and sockets."""

import asyncio
import threading

from scalable.client.errors import UsedInAnotherLoop


class HomeLoop:
    """The event loop in which a client has started."""

    __slots__ = ("_client_type", "_loop", "_thread_id")

    def __init__(self, client_type: str) -> None:
        self._client_type = client_type
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread_id = 0

    def bind(self) -> None:
        """Adopt the running loop, or raise UsedInAnotherLoop if the client already has another."""
        self.require()
        self._loop = asyncio.get_running_loop()
        self._thread_id = threading.get_ident()

    def require(self) -> None:
        """Raise UsedInAnotherLoop if the caller runs in a loop other than the client's."""
        # This runs for each message, so the usual case comes first.
        loop = self._loop
        if loop is None or (self._thread_id == threading.get_ident() and loop.is_running()):
            return

        try:
            running_loop = asyncio.get_running_loop()
        except RuntimeError:
            return  # An application may acknowledge between two calls of `run_until_complete`.

        if running_loop is not loop:
            raise UsedInAnotherLoop(
                f"This {self._client_type} belongs to the event loop in which it started, and was called in "
                "another. Each asyncio.run() has its own loop, and so does each async view under WSGI. "
                "Create one client in each loop, or use a blocking client, which works in any thread."
            )
