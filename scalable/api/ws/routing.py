"""URL routes of the WebSocket endpoints."""

from typing import Any

from django.conf import settings
from django.urls import path, re_path

from scalable.api.core.errors import no_such_path
from scalable.api.ws.core.consumer import Socket
from scalable.api.ws.core.handshake import deny
from scalable.api.ws.produce import ProducersSocket, ProduceSocket
from scalable.api.ws.relay import RelayingControllerSocket
from scalable.api.ws.sessions import (
    ConsumeSocket,
    QueueSocket,
    ReservationSocket,
    TransactionSocket,
)
from scalable.api.ws.watch import NamespaceWatchConsumer, TopicWatchConsumer

ROOT = "ws/v2/scalable"
NAMESPACE = "<str:tenant>/<str:namespace>"
TOPIC = f"{NAMESPACE}/<str:topic>"


def endpoint(route: str, socket: type[Socket]) -> Any:
    """Route a path to a consumer. `Any` is needed because Django's `path` is typed for views."""
    application: Any = socket.as_asgi()
    return path(f"{ROOT}/{route}", application)


async def not_found(scope: Any, receive: Any, send: Any) -> None:
    """Reject a handshake for an unknown path."""
    await receive()
    await deny(scope, send, no_such_path(scope["path"]))


def _fallback() -> Any:
    application: Any = not_found
    return re_path("", application)


endpoints: list[Any] = [
    endpoint(f"lookup/{TOPIC}", TopicWatchConsumer),
    endpoint(f"topics/{NAMESPACE}", NamespaceWatchConsumer),
    endpoint(f"produce/{TOPIC}", ProduceSocket),
    endpoint("producers", ProducersSocket),
    endpoint(f"consume/{TOPIC}/<str:subscription>", ConsumeSocket),
    endpoint(f"queue/{TOPIC}/<str:subscription>", QueueSocket),
    endpoint(f"controller/{TOPIC}/<str:subscription>", RelayingControllerSocket),
    endpoint(f"holds/{TOPIC}/<str:subscription>", ReservationSocket),
    endpoint("transactions", TransactionSocket),
]
websocket_urlpatterns = [*(endpoints if settings.SCALABLE_TOPICS_ENABLED else ()), _fallback()]
