"""Per-node rate limiting with a token bucket for each caller."""

import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import IPv4Address, ip_address, ip_network

from django.conf import settings

from scalable.domain.errors import TooManyRequests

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


@dataclass(slots=True)
class _Bucket:
    tokens: float
    filled_at: float


class TokenBuckets:
    """Token buckets for the most recently seen callers. A new caller starts with a full bucket."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._buckets: OrderedDict[str, _Bucket] = OrderedDict()
        self._lock = threading.Lock()

    def take(self, caller: str) -> None:
        """Take a token or raise TooManyRequests. A rate of 0 disables the limit."""
        per_second = settings.SCALABLE_REQUESTS_PER_SECOND
        if per_second <= 0:
            return
        with self._lock:
            missing = self._take(caller, per_second)
        if missing > 0:
            raise TooManyRequests(
                limit=round(per_second),
                limit_name="requests per second",
                retry_after_seconds=missing / per_second,
            )

    def _take(self, caller: str, per_second: float) -> float:
        """Take a token and return 0, or return the fraction of a token that is missing."""
        now, capacity = self._clock(), max(1.0, per_second * BURST_SECONDS)
        bucket = self._buckets.setdefault(caller, _Bucket(capacity, now))
        self._buckets.move_to_end(caller)
        if len(self._buckets) > MAX_CALLERS:
            self._buckets.popitem(last=False)
        bucket.tokens = min(capacity, bucket.tokens + (now - bucket.filled_at) * per_second)
        bucket.filled_at = now
        if bucket.tokens < 1:
            return 1 - bucket.tokens
        bucket.tokens -= 1
        return 0


request_buckets = TokenBuckets()
