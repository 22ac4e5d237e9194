"""Let Celery recover from an outage of Redis, and do so quickly.

A kombu 5.7 bug kills a worker when Redis disconnects during a task. Kombu clears the channel's client before
the channel restores or acknowledges its messages. That raises AttributeError, which is fatal, instead of a
connection error, from which the worker recovers.
"""

from typing import Any

import kombu
import redis
from celery.app.amqp import AMQP
from kombu.transport import TRANSPORT_ALIASES
from kombu.transport.redis import Channel, SentinelChannel, SentinelTransport, Transport

RECONNECT_SECONDS_MAX = 5


class PromptConnection(kombu.Connection):
    """Celery has no setting for the pause between attempts to reconnect, which would grow to 30 seconds."""

    def ensure_connection(self, *args: Any, **kwargs: Any) -> Any:
        return super().ensure_connection(*args, **{"interval_max": RECONNECT_SECONDS_MAX, **kwargs})


class PromptAMQP(AMQP):
    Connection = PromptConnection


class PatchedChannel(Channel):
    """Raises ConnectionError after the connection is closed.

    Unacknowledged messages are redelivered after the visibility timeout. The periodic sweeps enqueue
    pending work sooner than that.
    """

    def _connparams(self, asynchronous: bool = False) -> dict[str, Any]:
        if getattr(self.connection, "client", None) is None:
            raise redis.ConnectionError("The broker connection is closed.")
        parameters: dict[str, Any] = super()._connparams(asynchronous)  # type: ignore[misc]
        return parameters


class PatchedTransport(Transport):
    Channel = PatchedChannel


class PatchedSentinelChannel(PatchedChannel, SentinelChannel):
    pass


class PatchedSentinelTransport(SentinelTransport):
    Channel = PatchedSentinelChannel


def install_patched_transport() -> None:
    """Use the patched transports for every form of REDIS_URL."""
    transports = {"redis": PatchedTransport, "rediss": PatchedTransport, "sentinel": PatchedSentinelTransport}
    for scheme, transport in transports.items():
        TRANSPORT_ALIASES[scheme] = f"{__name__}:{transport.__name__}"
