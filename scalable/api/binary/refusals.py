"""Log what the listener refuses or closes. Many of Pulsar's clients show no reason, and retry for ever."""

import logging
import time
from collections.abc import Callable

from cachetools import LRUCache, TTLCache

from scalable.api.binary.errors import describe
from scalable.domain.errors import ScalableError
from scalable.domain.limits import Meter
from scalable.pulsar.protocol.protobuf import Message

logger = logging.getLogger(__name__)

PERIOD_SECONDS = 60
LINES_PER_CALLER = 100
LINES_PER_NODE = 1_000
MAX_TEXT_LENGTH = 1_000
_NAMES = ("topic", "namespace", "subscription", "producer_name")


def describe_request(request: Message) -> str:
    fields = {name: getattr(request, name, "") for name in _NAMES}
    details = [f"{name} {text[:MAX_TEXT_LENGTH]}" for name, text in fields.items() if text]

    kind = type(request).__name__
    return f"{kind} ({', '.join(details)})" if details else kind


class RefusalLog:
    """Logs each distinct refusal once per period. One caller cannot use up the lines of the others."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._recent: TTLCache[tuple[str, str, str], None] = TTLCache(LINES_PER_NODE, PERIOD_SECONDS, clock)
        self._callers: LRUCache[str, Meter] = LRUCache(LINES_PER_NODE)
        self._total = Meter(LINES_PER_NODE, PERIOD_SECONDS)
        self._omitted = 0

    def add(self, event: str, error: ScalableError, *, caller: str, address: str) -> None:
        """`caller` is the client's role, or its network before it has authenticated."""
        event = event[:MAX_TEXT_LENGTH]
        reason = describe(error)[:MAX_TEXT_LENGTH]
        now = self._clock()

        caller_meter = self._callers.setdefault(caller, Meter(LINES_PER_CALLER, PERIOD_SECONDS))
        meters = self._total, caller_meter
        is_repeated = (caller, event, reason) in self._recent
        if is_repeated or any(meter.wait_seconds(now) for meter in meters):
            self._omitted += 1
            return

        self._recent[caller, event, reason] = None
        for meter in meters:
            meter.add(1, now)

        line = f"{event} of the Pulsar client {caller} at {address}: {reason}"
        if self._omitted:
            line += f" (Omitted before this line: {self._omitted})"
        self._omitted = 0
        logger.info("%s", "".join(filter(str.isprintable, line)))


refusal_log = RefusalLog()
