"""The base class of the topology and namespace watches."""

from __future__ import annotations

import asyncio
import uuid
from abc import abstractmethod
from collections.abc import Callable
from typing import Generic, Self, TypeVar

from scalable.client._utils import time_limit
from scalable.client.connection import Backoff, ConnectionLost, ServiceAddress, logger, run_with_retries
from scalable.client.fork import current_process, require_process

State = TypeVar("State")
Update = TypeVar("Update")
CLOSED = 1000
DEFAULT_WAIT_SECONDS = 60.0


class CallbackFailed(Exception):
    """Wraps an exception from an application callback so that the retry loop does not catch it."""

    def __init__(self, error: Exception) -> None:
        super().__init__(str(error))
        self.error = error


class Watch(Generic[State]):
    """Tracks server state over a WebSocket and reconnects automatically."""

    def __init__(self, address: ServiceAddress, resource: object, *, client: str) -> None:
        self._address, self._resource, self._client = address, resource, client
        self._session_id = uuid.uuid4().hex
        self._process = current_process()
        self.backoff = Backoff()
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    @abstractmethod
    async def _session(self) -> None:
        """Connect and apply updates until the connection closes."""

    @abstractmethod
    def _state(self) -> State | None:
        """Return the current state, or None before the first update."""

    async def start(self, timeout_seconds: float = 30.0) -> State:
        """Connect and wait for the initial state.

        Args:
            timeout_seconds: How long to keep trying to connect.

        Returns:
            The initial state.

        Raises:
            TopicNotFound: The watched topic does not exist.
            NamespaceNotFound: The watched namespace does not exist.
            Unauthenticated: The token was rejected.
            Forbidden: The token's role lacks the required permission.
            ConnectionLost: No node could be reached in time.
            TimeoutError: The node did not respond in time.
        """
        require_process(self._process, "watch")
        self._task = asyncio.create_task(self._run(), name=f"watch {self._resource}")
        # Mark the exception as retrieved, so asyncio does not log it if the watch is never awaited.
        self._task.add_done_callback(lambda task: task.cancelled() or task.exception())
        try:
            async with self.backoff.within(timeout_seconds):
                return await self.wait_for(lambda _: True, None)
        except BaseException:
            await self.close()
            raise

    async def close(self) -> None:
        """Stop watching."""
        if self._process != current_process():
            return  # The session belongs to the parent process.
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def wait_for(
        self, predicate: Callable[[State], bool], timeout_seconds: float | None = DEFAULT_WAIT_SECONDS
    ) -> State:
        """Wait until the watched state satisfies a condition.

        If the watch has failed, this raises the cause, which may be an exception from `on_change`.

        Args:
            predicate: Called with the current state and again after each change.
            timeout_seconds: How long to wait. `None` waits indefinitely.

        Returns:
            The state that satisfied the condition.

        Raises:
            TimeoutError: The condition was not met in time.
            ConnectionLost: The watch is closed.
        """
        require_process(self._process, "watch")
        await asyncio.sleep(0)  # A loop whose condition already holds must not starve the watch.
        async with time_limit(timeout_seconds):
            while True:
                changed = self._changed
                state = self._state()
                if state is not None and predicate(state):
                    return state
                self._raise_if_ended()
                await changed.wait()

    def _raise_if_ended(self) -> None:
        if self._task is None:
            raise RuntimeError("The watch was not started. Call start() or use `async with`.")
        if self._task.done():
            if not self._task.cancelled():
                self._task.result()
            raise ConnectionLost(CLOSED, "the watch was closed")

    async def _run_with_retries(self) -> None:
        await run_with_retries(self._session, backoff=self.backoff, label=f"watch of {self._resource}")

    def _invoke_callback(self, callback: Callable[[Update], None] | None, update: Update) -> None:
        if callback is None:
            return
        try:
            callback(update)
        except Exception as error:
            raise CallbackFailed(error) from error

    async def _run_unwrapping_errors(self) -> None:
        """Run the watch. Re-raise a callback's exception with its original cause and context."""
        try:
            await self._run_with_retries()
        except CallbackFailed as failed:
            error = failed.error
        else:
            return
        raise error

    async def _run(self) -> None:
        try:
            await self._run_unwrapping_errors()
        except Exception as error:
            logger.info("Watch of %s stopped: %s", self._resource, error)
            raise
        finally:
            # Waiters check `task.done()`, so wake them only after this coroutine has returned.
            asyncio.get_running_loop().call_soon(self._notify)

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()
