"""Queries for the past policy defaults of the server."""

from collections.abc import Mapping
from typing import Any

from scalable.models import PolicyDefaults


def list_defaults(*, limit: int) -> list[tuple[int, dict[str, Any]]]:
    """Return the latest defaults, each after the time at which it came into force, newest first."""
    return list(PolicyDefaults.objects.order_by("-since_ms").values_list("since_ms", "policy")[:limit])


def add_defaults(policy: Mapping[str, Any], *, since_ms: int) -> None:
    # Two workers can start in the same millisecond.
    PolicyDefaults.objects.bulk_create([PolicyDefaults(since_ms, policy)], ignore_conflicts=True)
