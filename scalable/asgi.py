"""The ASGI application of a web node."""

import gc
import logging
import os
import sys
from collections.abc import Awaitable, Callable
from typing import Any

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "scalable.settings")

import django

# Django must be set up before the imports below.
django.setup(set_prefix=False)

from channels.routing import ProtocolTypeRouter, URLRouter  # noqa: E402
from django.conf import settings  # noqa: E402
from uvicorn.middleware.proxy_headers import ProxyHeadersMiddleware  # noqa: E402

from scalable.api.binary.listener import listener  # noqa: E402
from scalable.api.core.access_log import AccessLogMiddleware  # noqa: E402
from scalable.api.core.handler import HttpHandler  # noqa: E402
from scalable.api.middleware.admission import AdmissionMiddleware, MeteringMiddleware  # noqa: E402
from scalable.api.middleware.body_limits import BodyLimitMiddleware, IgnoreDisconnectMiddleware  # noqa: E402
from scalable.api.middleware.paths import RoutingPathMiddleware  # noqa: E402
from scalable.api.ws.core.consumer import wait_for_releases  # noqa: E402
from scalable.api.ws.routing import websocket_urlpatterns  # noqa: E402
from scalable.node.runtime import node  # noqa: E402

HTTP_PROTOCOL = "scalable.api.server.http"
logger = logging.getLogger(__name__)

Scope = dict[str, Any]
Receive = Callable[[], Awaitable[dict[str, Any]]]
Send = Callable[[dict[str, Any]], Awaitable[None]]

http_application = IgnoreDisconnectMiddleware(AdmissionMiddleware(BodyLimitMiddleware(HttpHandler())))
socket_application: Any = URLRouter(websocket_urlpatterns)


async def lifespan(scope: Scope, receive: Receive, send: Send) -> None:
    """Start and stop the node's background tasks with the server."""
    await receive()
    if HTTP_PROTOCOL not in sys.modules:
        logger.warning(
            "Slow-client protection is off. Start the server with --http %s:BoundedHttp", HTTP_PROTOCOL
        )

    try:
        await node.start()
        await listener.start()
    except Exception as error:
        await send({"type": "lifespan.startup.failed", "message": repr(error)})
        raise
    await send({"type": "lifespan.startup.complete"})

    await receive()
    await listener.stop()
    await wait_for_releases()
    await node.stop()
    await send({"type": "lifespan.shutdown.complete"})


application: Any = ProtocolTypeRouter(
    {
        "http": MeteringMiddleware(AccessLogMiddleware(http_application)),
        "websocket": MeteringMiddleware(AccessLogMiddleware(AdmissionMiddleware(socket_application))),
        "lifespan": lifespan,
    }
)
application = RoutingPathMiddleware(application)
if settings.SCALABLE_BEHIND_PROXY:
    # Any client can forge `X-Forwarded-For`, so trust it only from the configured proxies.
    application = ProxyHeadersMiddleware(application, settings.SCALABLE_PROXY_ADDRESSES)

# A full collection stops all traffic. It need not scan the modules, which live as long as the process.
gc.freeze()
