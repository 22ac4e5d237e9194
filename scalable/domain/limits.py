"""The limits of tenants and namespaces, and the meter that measures a rate."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple

from scalable.domain.errors import InvalidParameter
from scalable.domain.quotas import UNLIMITED

KIB, MIB, GIB = 1024, 1024**2, 1024**3
MAX_VALUE = 2**53
"""The largest integer that every JSON parser keeps exact."""

Limit = Literal[
    "namespaces",
    "topics",
    "segments",
    "subscriptions",
    "cursors",
    "grants",
    "producerNames",
    "consumerSessions",
    "storageBytes",
    "segmentsPerTopic",
    "propertyBytesPerTopic",
    "connections",
    "publishMessagesPerSecond",
    "publishBytesPerSecond",
    "deliveryMessagesPerSecond",
    "deliveryBytesPerSecond",
    "auditBytesPerDay",
]


class Default(NamedTuple):
    """`namespace` is None for a limit that only tenants have."""

    tenant: int
    namespace: int | None


DEFAULTS: Mapping[Limit, Default] = {
    "namespaces": Default(1_000, None),
    "topics": Default(20_000, 10_000),
    "segments": Default(100_000, 50_000),
    "subscriptions": Default(40_000, 20_000),
    "cursors": Default(1_000_000, 500_000),
    "grants": Default(10_000, 5_000),
    "producerNames": Default(1_000_000, 500_000),
    "consumerSessions": Default(100_000, 50_000),
    "storageBytes": Default(UNLIMITED, None),
    "segmentsPerTopic": Default(UNLIMITED, 256),
    "propertyBytesPerTopic": Default(UNLIMITED, 32 * KIB),
    "connections": Default(25_000, 20_000),
    "publishMessagesPerSecond": Default(20_000_000, 10_000_000),
    "publishBytesPerSecond": Default(4 * GIB, 2 * GIB),
    "deliveryMessagesPerSecond": Default(40_000_000, 20_000_000),
    "deliveryBytesPerSecond": Default(8 * GIB, 4 * GIB),
    "auditBytesPerDay": Default(64 * MIB, 32 * MIB),
}
TENANT_DEFAULTS = {name: default.tenant for name, default in DEFAULTS.items()}
NAMESPACE_DEFAULTS = {name: value for name, (_, value) in DEFAULTS.items() if value is not None}

PER_TOPIC: frozenset[Limit] = frozenset({"segmentsPerTopic", "propertyBytesPerTopic"})
"""These apply to each topic, so their use is that of the largest one."""

MIN_AUDIT_BYTES = 512 * KIB
SHARED_LIMIT_FACTOR = 4
"""A tenant may hold this many times what is still free of a shared limit. Alone, it gets 80%."""
FOLLOW_UP_FACTOR = 3
"""A consumer that has joined can need two more connections: one to read, and one for transactions."""
DEAD_LETTER_FACTOR = 2
"""Each queue of a Pulsar client can need one more subscription, on its dead-letter topic."""

Values = Mapping[Limit, int]
"""Amounts by limit. As a setting, `UNLIMITED` disables a limit."""


def paths(tenant: str, namespace: str = "") -> tuple[str, ...]:
    """Return the names under which limits are kept: `tenant/namespace`, if there is one, and `tenant`."""
    return (f"{tenant}/{namespace}", tenant) if namespace else (tenant,)


def is_namespace(path: str) -> bool:
    return "/" in path


def with_reserve(limit: int) -> int:
    """Return the limit for the producers of dead letters, without which a queue could not move on."""
    return limit + max(2, limit // 10)


def audit_bytes_for(total_storage_bytes: int) -> int:
    """Return the default `auditBytesPerDay` of a namespace that has a storage quota."""
    return min(max(total_storage_bytes // 2, MIN_AUDIT_BYTES), NAMESPACE_DEFAULTS["auditBytesPerDay"])


def validate(values: Mapping[str, int], known: Values) -> dict[Limit, int]:
    """Raise InvalidParameter unless each name is in `known` and each value is positive or `UNLIMITED`."""
    for name, value in values.items():
        if name not in known:
            raise InvalidParameter(parameter="limit", value=name, problem=f"choose from {', '.join(known)}")
        if not (0 < value <= MAX_VALUE or value == UNLIMITED):
            problem = f"it must be from 1 to {MAX_VALUE}, or -1 for no limit"
            raise InvalidParameter(parameter=name, value=value, problem=problem)
    return {name: values[name] for name in known if name in values}


def parse_setting(entries: Iterable[str], known: Values) -> dict[Limit, int]:
    """Parse `name=value` entries. `unlimited` is a value, or alone lifts all. Raises InvalidParameter."""
    values: dict[str, int] = {}
    for entry in entries:
        name, _, value = entry.partition("=")
        if entry == "unlimited":
            values.update(dict.fromkeys(known, UNLIMITED))
        elif value in {"unlimited", str(UNLIMITED)}:
            values[name] = UNLIMITED
        elif value.isascii() and value.isdigit() and len(value) < 20:
            values[name] = int(value)
        else:
            raise InvalidParameter(parameter="limit", value=entry, problem="it must be like topics=100")
    return validate(values, known)


@dataclass(slots=True)
class Meter:
    """A leaky bucket. It drains `capacity` per `period_seconds`, and times are monotonic seconds.

    Whoever finds it not overfull may add any amount, so a batch that is larger than the limit still passes.
    Those who follow wait for the excess to drain.
    """

    capacity: float
    period_seconds: float = 1
    total: int = 0
    _level: float = 0
    _added_at: float = 0

    def level(self, now: float) -> float:
        return max(0.0, self._level - (now - self._added_at) * self.capacity / self.period_seconds)

    def add(self, amount: int, now: float) -> None:
        self._level = self.level(now) + amount
        self._added_at = now
        self.total += amount

    def wait_seconds(self, now: float) -> float:
        """Return the time until the next amount may be added."""
        if self._level <= self.capacity:
            return 0.0
        return max(0.0, self.level(now) / self.capacity - 1) * self.period_seconds
