"""Work around a kombu 5.7 bug that kills a worker when Redis disconnects during a task.

Kombu clears the channel's client before the channel restores or acknowledges its messages. That raises
AttributeError, which is fatal, instead of a connection error, from which the worker recovers.
"""

from typing import Any

import redis
from kombu.transport import TRANSPORT_ALIASES
from kombu.transport.redis import Channel, SentinelChannel, SentinelTransport, Transport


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
