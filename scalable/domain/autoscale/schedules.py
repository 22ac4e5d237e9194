"""Recurring windows in which a topic has a higher minimum segment count."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import Annotated, NamedTuple
from zoneinfo import ZoneInfo

import msgspec
from cronsim import CronSim, CronSimError
from msgspec import Meta

MAX_SCHEDULES = 20
MAX_DURATION_SECONDS = 31 * 86_400
CRON_FIELDS = 5
MINUTE_MS = 60_000

Text = Annotated[str, Meta(max_length=200)]


class Schedule(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True, rename="camel"
):
    """A window opens whenever `cron` matches in `time_zone`, and lasts `duration_seconds` of elapsed time."""

    name: Text = ""
    cron: Text
    time_zone: Text = "UTC"
    duration_seconds: Annotated[int, Meta(ge=1, le=MAX_DURATION_SECONDS)]
    min_segments: Annotated[int, Meta(ge=1)]

    def __post_init__(self) -> None:
        if not (self.name + self.cron + self.time_zone).isprintable():
            raise ValueError("name, cron and timeZone must contain only printable characters")
        _check_cron(self.cron)
        try:
            ZoneInfo(self.time_zone)
        except (KeyError, ValueError, OSError):
            raise ValueError(
                f"timeZone {self.time_zone!r} is not an IANA name such as Europe/Berlin"
            ) from None

    @property
    def label(self) -> str:
        return self.name or f"{self.cron} ({self.time_zone})"


class Window(NamedTuple):
    """One occurrence of a schedule."""

    schedule: Schedule
    start_ms: int
    end_ms: int


def parse_schedules(value: object) -> tuple[Schedule, ...]:
    """Parse a JSON list of schedules, or raise ValueError with the reason."""
    if not isinstance(value, list | tuple) or len(value) > MAX_SCHEDULES:
        raise ValueError(f"it must be a list of at most {MAX_SCHEDULES} schedules")
    schedules = []
    for number, entry in enumerate(value, start=1):
        try:
            schedules.append(msgspec.convert(entry, Schedule))
        except msgspec.ValidationError as error:
            raise ValueError(f"schedule {number}: {error}") from error
    return tuple(schedules)


def open_window(schedules: Sequence[Schedule], now_ms: int) -> Window | None:
    """Return the open window with the highest minimum, if there is one."""
    opened = (window for window in _next_windows(schedules, now_ms) if window.start_ms <= now_ms)
    return max(opened, key=lambda window: (window.schedule.min_segments, window.end_ms), default=None)


def next_change_ms(schedules: Sequence[Schedule], now_ms: int) -> int | None:
    """Return the next time at which the result of `open_window` can change."""
    windows = _next_windows(schedules, now_ms)
    return min((each.start_ms if each.start_ms > now_ms else each.end_ms for each in windows), default=None)


def _next_windows(schedules: Iterable[Schedule], now_ms: int) -> Iterator[Window]:
    """Yield each schedule's first window that has not ended."""
    for schedule in schedules:
        duration_ms = schedule.duration_seconds * 1000
        start_ms = _first_start_ms(schedule, after_minute=(now_ms - duration_ms) // MINUTE_MS)
        if start_ms is not None:
            yield Window(schedule, start_ms, start_ms + duration_ms)


@lru_cache(maxsize=1_024)
def _first_start_ms(schedule: Schedule, *, after_minute: int) -> int | None:
    after = datetime.fromtimestamp(after_minute * 60, ZoneInfo(schedule.time_zone))
    starts_ms = (round(start.timestamp() * 1000) for start in CronSim(schedule.cron, after))
    # In a repeated hour, a later local time can be an earlier instant.
    return next((start_ms for start_ms in starts_ms if start_ms > after_minute * MINUTE_MS), None)


@lru_cache(maxsize=1_024)
def _check_cron(cron: str) -> None:
    if len(cron.split()) != CRON_FIELDS:
        raise ValueError(f"cron {cron!r} must have five fields: minute, hour, day, month and day of week")
    try:
        first = next(CronSim(cron, datetime(2000, 1, 1, tzinfo=UTC)), None)
    except CronSimError as error:
        raise ValueError(f"cron {cron!r} is invalid ({str(error).lower()})") from error
    if first is None:
        raise ValueError(f"cron {cron!r} never matches")
