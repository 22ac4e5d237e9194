"""Factories for autoscaler snapshots."""

from collections.abc import Mapping
from typing import Any

from scalable.domain.autoscale.evaluate import Snapshot
from scalable.domain.autoscale.policy import resolve
from scalable.domain.load import LoadRecord, SegmentRates
from scalable.domain.topics import Layout

NOW_MS = 1_700_000_000_000
MINUTE_MS = 60_000
OLD_MS = NOW_MS - 10 * MINUTE_MS
PIP_483 = {"profile": "pip-483"}


def load(
    msg_in: float = 0, bytes_in: float = 0, msg_out: float = 0, bytes_out: float = 0, at_ms: int = OLD_MS
) -> LoadRecord:
    """Build a load record, last modified ten minutes ago by default."""
    return LoadRecord(SegmentRates(msg_in, bytes_in, msg_out, bytes_out), at_ms)


def snapshot(
    segments: int | Layout = 1,
    loads: Mapping[int, LoadRecord] | None = None,
    policy: Mapping[str, Any] | None = None,
    **rest: Any,
) -> Snapshot:
    """Build a snapshot. By default, it has `pip-483` and every segment has been idle for ten minutes."""
    layout = segments if isinstance(segments, Layout) else Layout.initial(segments, OLD_MS)
    if loads is None:
        loads = {segment.segment_id: load() for segment in layout.active}
    return Snapshot(layout=layout, loads=loads, policy=resolve(policy, defaults=PIP_483).policy, **rest)
