"""A typed wrapper around asgiref's ApplicationCommunicator."""

from collections.abc import Awaitable, Callable
from typing import Any

from asgiref.testing import ApplicationCommunicator

Message = dict[str, Any]
Application = Callable[[Any, Any, Any], Awaitable[None]]


class Session:
    """One connection to an ASGI application."""

    def __init__(self, application: Application, scope: Message) -> None:
        self._communicator: Any = ApplicationCommunicator(application, scope)  # type: ignore[no-untyped-call]

    async def send(self, **message: object) -> None:
        await self._communicator.send_input(message)

    async def receive(self, timeout_seconds: float = 10) -> Message:
        message: Message = await self._communicator.receive_output(timeout_seconds)
        return message

    async def ended(self, timeout_seconds: float = 15) -> None:
        """Wait for the application to return, and re-raise its exception if it failed."""
        await self._communicator.wait(timeout_seconds)


def socket_scope(path: str, *, headers: dict[str, str], subprotocols: list[str]) -> Message:
    """Build a WebSocket scope. The Host header defaults to localhost."""
    address, _, query = path.partition("?")
    headers = {"host": "localhost", **headers}
    return {
        "type": "websocket",
        "path": address,
        "query_string": query.encode(),
        "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
        "subprotocols": subprotocols,
    }
