"""Limit the rate of each caller's REST requests on this node."""

import threading
import time
from collections.abc import Callable
from ipaddress import IPv4Address, ip_address, ip_network

from cachetools import LRUCache
from django.conf import settings

from scalable.domain.errors import TooManyRequests
from scalable.domain.limits import Meter

BURST_SECONDS = 2.0
MAX_CALLERS = 10_000
IPV6_HOST_PREFIX = 64
"""One host usually controls a whole /64 network."""


def address_key(address: str) -> str:
    """Return the key for rate limits: the address for IPv4, and the /64 network for IPv6."""
    try:
        parsed = ip_address(address)
    except ValueError:
        return address

    if isinstance(parsed, IPv4Address):
        return str(parsed)
    if parsed.ipv4_mapped is not None:
        return str(parsed.ipv4_mapped)
    return str(ip_network((parsed.packed, IPV6_HOST_PREFIX), strict=False))


class RequestLimiter:
    """Meters the requests of the most recently seen callers."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._meters: LRUCache[str, Meter] = LRUCache(MAX_CALLERS)
        self._lock = threading.Lock()

    def admit(self, caller: str) -> None:
        """Count a request or raise TooManyRequests. A rate of 0 disables the limit."""
        per_second = settings.SCALABLE_REQUESTS_PER_SECOND
        if per_second <= 0:
            return

        capacity = max(1.0, per_second * BURST_SECONDS)
        with self._lock:
            now = self._clock()
            meter = self._meters.setdefault(caller, Meter(capacity, capacity / per_second))

            excess = meter.level(now) + 1 - capacity
            if excess > 0:
                raise TooManyRequests(
                    limit=round(per_second),
                    limit_name="requests per second",
                    retry_after_seconds=excess / per_second,
                )
            meter.add(1, now)


request_limiter = RequestLimiter()
