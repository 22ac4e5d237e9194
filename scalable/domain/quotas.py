"""Limits on topics and on the database's disk."""

from collections.abc import Mapping
from dataclasses import dataclass
from sys import maxsize
from typing import Any, Literal, NamedTuple

# Topics

UNLIMITED = -1
"""Disables a limit, even if the namespace sets one."""

RECLAIM_TO_FRACTION = 0.9
"""Deletion continues to this fraction of a quota, so that the next write does not trigger it again."""

QuotaAction = Literal["reject", "drop_oldest"]
QuotaLimit = Literal["storage", "backlog", "total_storage", "tenant_storage", "disk"]


@dataclass(frozen=True, slots=True)
class Quota:
    """The limits in effect. None means unlimited.

    `total_storage_bytes` applies to a whole namespace. The other limits apply to each topic.
    """

    storage_bytes: int | None = None
    backlog_bytes: int | None = None
    action: QuotaAction = "reject"
    message_ttl_seconds: int | None = None
    subscription_expiry_seconds: int | None = None
    total_storage_bytes: int | None = None

    @classmethod
    def resolve(cls, topic: Mapping[str, Any] | None, namespace: Mapping[str, Any] | None) -> Quota:
        """Combine the overrides field by field. The topic takes precedence."""
        merged = {**(namespace or {}), **(topic or {})}
        return cls(**{name: value for name, value in merged.items() if value != UNLIMITED})

    @property
    def limits_topic_size(self) -> bool:
        return self.storage_bytes is not None or self.backlog_bytes is not None

    @property
    def smallest_limit_bytes(self) -> int:
        """A smaller topic is within both of its limits, because no backlog exceeds its topic's size."""
        return min(filter(None, (self.storage_bytes, self.backlog_bytes)), default=maxsize)


@dataclass(frozen=True, slots=True)
class QuotaUsage:
    """The usage of one byte limit."""

    quota: Literal["storage", "backlog", "total_storage", "tenant_storage", "disk"]
    used_bytes: int
    limit_bytes: int

    @property
    def remaining_bytes(self) -> int:
        return self.limit_bytes - self.used_bytes

    @property
    def is_reached(self) -> bool:
        return self.remaining_bytes <= 0

    @property
    def reclaim_bytes(self) -> int:
        """The bytes to delete in order to return to `RECLAIM_TO_FRACTION` of the limit."""
        return max(0, self.used_bytes - int(self.limit_bytes * RECLAIM_TO_FRACTION))


class QuotaKeeper(NamedTuple):
    """What keeps most of the messages that fill a topic's quota.

    It is a `subscription`, which can be a link's, or a `retention` without end. An `unsubscribed` topic keeps
    them for its first subscriber. `acknowledged` messages are deleted when the topic needs their space.
    `dead_letters` stay until someone handles them.
    """

    reason: Literal["subscription", "retention", "unsubscribed", "acknowledged", "dead_letters"]
    subscription: str | None = None
    is_replicated: bool = False


# Disk space

MIN_MARGIN_BYTES = 64 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class DiskSpace:
    """A measurement of the database's volume.

    Deleting messages leaves reusable space inside PostgreSQL's files. Small batches are stored in the heap
    and large ones in a TOAST table, and neither can use the other's space. Only the TOAST table that appends
    now write to counts.
    """

    free_bytes: int
    wal_bytes: int
    max_wal_bytes: int
    reusable_heap_bytes: int = 0
    reusable_toast_bytes: int = 0
    is_vacuuming: bool = False
    """Whether a vacuum is freeing pages. They count as reusable before inserts can find them."""

    @property
    def margin_bytes(self) -> int:
        """The space kept for acknowledgements, metadata, log files and appends in progress."""
        return max(MIN_MARGIN_BYTES, self.max_wal_bytes // 2)

    @property
    def spare_bytes(self) -> int:
        """The free space beyond the reserves. `max_wal_size` is a soft limit, so it counts twice."""
        return self.free_bytes - max(0, 2 * self.max_wal_bytes - self.wal_bytes) - self.margin_bytes

    @property
    def room_bytes(self) -> int:
        """The space for a copy whose original is freed afterwards. It may take half of the margin."""
        return max(0, self.spare_bytes + self.margin_bytes // 2)

    @property
    def reclaim_bytes(self) -> int:
        """The bytes to delete so that producers can write another `margin_bytes` before they are rejected."""
        if not self.available_bytes():
            return self.margin_bytes
        available = self.spare_bytes + self.reusable_heap_bytes + self.reusable_toast_bytes
        return max(0, self.margin_bytes - available)

    @property
    def shared_bytes(self) -> int:
        """The last of the available space, which the largest of several tenants may not use.

        It is less than what `reclaim_bytes` restores, so acknowledged messages are deleted first.
        """
        return self.margin_bytes // 2

    def available_bytes(self, *, heap: bool = True, toast: bool = True) -> int:
        """Return the space for appends that write to the heap, to the TOAST table or to both."""
        if self.spare_bytes < -self.margin_bytes * 3 // 4:  # Reusable space cannot hold the WAL.
            return 0
        # Inserts extend the table until the vacuum ends. Files do not shrink, so stop well before the limit
        # above, which would otherwise reject writes permanently.
        if self.is_vacuuming and self.spare_bytes < -self.margin_bytes // 4:
            return 0

        # A table may grow into half of the margin while the other has space. Otherwise, deleting large
        # messages would not make space for small ones.
        limits = [self.reusable_heap_bytes + self.reusable_toast_bytes]
        if heap:
            limits.append(self.reusable_heap_bytes + self.margin_bytes // 2)
        if toast:
            limits.append(self.reusable_toast_bytes + self.margin_bytes // 2)
        return max(0, self.spare_bytes + min(limits))
