"""Baseline for fan-out: a minimal ASGI application.

`POST /push` sends one prebuilt frame to every open WebSocket. All HTTP requests return 200.
"""

import os
from collections.abc import Awaitable, Callable
from typing import Any

Send = Callable[[dict[str, Any]], Awaitable[None]]
Receive = Callable[[], Awaitable[dict[str, Any]]]

FRAME = "x" * int(os.environ.get("BROADCAST_FRAME_BYTES", "1024"))

sockets: set[Send] = set()


async def application(scope: Any, receive: Receive, send: Send) -> None:
    if scope["type"] == "websocket":
        await handle_websocket(receive, send)
    elif scope["type"] == "http":
        await handle_http(scope, send)
    else:
        await handle_lifespan(receive, send)


async def handle_websocket(receive: Receive, send: Send) -> None:
    await receive()
    await send({"type": "websocket.accept"})
    sockets.add(send)
    try:
        while (await receive())["type"] != "websocket.disconnect":
            pass
    finally:
        sockets.discard(send)


async def handle_http(scope: Any, send: Send) -> None:
    if scope["path"] == "/push":
        message = {"type": "websocket.send", "text": FRAME}
        for send_to_socket in tuple(sockets):
            await send_to_socket(message)
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": b""})


async def handle_lifespan(receive: Receive, send: Send) -> None:
    for phase in ("startup", "shutdown"):
        await receive()
        await send({"type": f"lifespan.{phase}.complete"})
