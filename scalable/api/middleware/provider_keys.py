"""ASGI middleware that downloads the identity provider's keys when a request's token names a new one."""

from collections.abc import Awaitable, Callable
from typing import Any

from scalable.api.core.authentication import get_bearer_token
from scalable.node.connections import load_provider_keys


class ProviderKeysMiddleware:
    """Waits on the event loop, so that forged tokens and a slow provider cannot occupy the threads."""

    def __init__(self, application: Callable[[Any, Any, Any], Awaitable[None]]) -> None:
        self._application = application

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if token := get_bearer_token(scope):
            await load_provider_keys(token)
        await self._application(scope, receive, send)
