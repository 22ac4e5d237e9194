"""Find the pauses that are forgotten, or that let messages expire."""

from collections.abc import Iterator

from scalable.domain.diagnosis.problems import (
    FORGOTTEN_PAUSE_MS,
    OFF,
    Finding,
    Resource,
    describe_expiring_pause,
    describe_forgotten_pause,
)
from scalable.domain.write_pauses import WritePause, describe_writers
from scalable.metadata import write_pauses
from scalable.metadata.diagnosis import problems as facts

TTL_WARNING_RATIO = 0.8
"""A TTL keeps the lag below itself, and an operator needs time to act."""


def find_pause_problems(*, now_ms: int) -> Iterator[Finding]:
    for (resource, thresholds), name, pause, lag_ms, ttl_seconds in facts.read_paused_subscriptions():
        paused_ms = now_ms - pause.since_ms
        if pause.until_ms is None and paused_ms >= FORGOTTEN_PAUSE_MS:
            yield describe_forgotten_pause(resource, name, paused_ms=paused_ms)

        is_expiring = ttl_seconds is not None and lag_ms >= TTL_WARNING_RATIO * ttl_seconds * 1000
        if is_expiring and thresholds.quota_percent != OFF:
            yield describe_expiring_pause(resource, name)

    for resource, write_pause in write_pauses.list_endless(older_than_ms=FORGOTTEN_PAUSE_MS):
        yield _describe_forgotten_writes(resource, write_pause)


def _describe_forgotten_writes(resource: Resource, pause: WritePause) -> Finding:
    summary = f"{describe_writers(pause.role)} have been paused for more than a day, without an end."
    fix = "Resume the writes, or give the pause an end. To stop a role for good, revoke its permission."
    details = {"cause": "writes_paused", "role": pause.role}
    return Finding("quota", "warning", resource, summary, fix, details, f"writes/{pause.role}")
