"""Limits on a topic's size and on the age of its messages and subscriptions."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

UNLIMITED = -1
"""Disables a limit, even if the namespace sets one."""

RECLAIM_TO_FRACTION = 0.9
"""Deletion continues to this fraction of a quota, so that the next write does not trigger it again."""

QuotaAction = Literal["reject", "drop_oldest"]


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


@dataclass(frozen=True, slots=True)
class QuotaUsage:
    """The usage of one byte limit."""

    quota: Literal["storage", "backlog", "total_storage"]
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
