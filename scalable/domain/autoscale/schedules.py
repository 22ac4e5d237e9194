"""Schedules, which raise a topic's minimum segments and consumers in recurring windows or on one date."""

import hashlib
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Annotated, Any, NamedTuple
from zoneinfo import ZoneInfo

import msgspec
from cronsim import CronSim
from msgspec import Meta

from scalable.domain.autoscale import cron
from scalable.domain.errors import InvalidName, MalformedPolicy, PolicyInvalid, ScalingWindowEnded
from scalable.domain.field_problems import InvalidField, describe_problem
from scalable.domain.load import MINUTE_MS
from scalable.domain.names import validate_part
from scalable.domain.suggestions import MAX_CONSUMERS

MAX_SCHEDULES = 20
MAX_LISTED_ONE_TIME = 100
"""A list of one-time schedules may exceed MAX_SCHEDULES, because those that have ended do not count."""
MAX_WINDOW_SUBSCRIPTIONS = 100
MAX_DURATION_SECONDS = 31 * 86_400
LOCAL_TIME = re.compile(r"2\d{3}-\d\d-\d\dT\d\d:\d\d", re.ASCII)

Text = Annotated[str, Meta(max_length=200)]


class Schedule(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True, rename="camel"
):
    """A window opens whenever `cron` matches, or once at `startsAt`, such as `2027-11-26T08:00`.

    Both are local times in `timeZone`. The window lasts `durationSeconds` of elapsed time.
    `minConsumers` has the fewest consumers to suggest meanwhile, by the name of the subscription.
    """

    name: Text = ""
    cron: Text = ""
    starts_at: Text = ""
    time_zone: Text = "UTC"
    duration_seconds: Annotated[int, Meta(ge=1, le=MAX_DURATION_SECONDS)]
    min_segments: Annotated[int, Meta(ge=1)]
    min_consumers: Annotated[
        dict[str, Annotated[int, Meta(ge=1, le=MAX_CONSUMERS)]], Meta(max_length=MAX_WINDOW_SUBSCRIPTIONS)
    ] = {}

    def __hash__(self) -> int:
        return hash((self.name, self.cron, self.starts_at, self.time_zone, self.duration_seconds))

    def __post_init__(self) -> None:
        for field, text in {"name": self.name, "cron": self.cron, "timeZone": self.time_zone}.items():
            if not text.isprintable():
                raise InvalidField(field, f"{field} must contain only printable characters")

        for subscription in self.min_consumers:
            try:
                validate_part(subscription, "subscription")
            except InvalidName:
                problem = f"minConsumers has {subscription[:100]!r}, which is not a subscription's name"
                raise InvalidField("minConsumers", problem) from None

        if bool(self.cron) == bool(self.starts_at):
            raise ValueError("specify either cron or startsAt")
        if self.cron:
            msgspec.structs.force_setattr(self, "cron", cron.normalize(self.cron))
            cron.check(self.cron)
        else:
            _check_local_time(self.starts_at)

        try:
            ZoneInfo(self.time_zone)
        except KeyError, ValueError, OSError:
            raise InvalidField(
                "timeZone", f"timeZone {self.time_zone!r} is not an IANA name such as Europe/Berlin"
            ) from None

    @property
    def label(self) -> str:
        return self.name or f"{self.cron or self.starts_at} ({self.time_zone})"

    @property
    def id(self) -> str:
        """Identifies the schedule by its content, because its name is optional."""
        return hashlib.sha256(msgspec.json.encode(self, order="deterministic")).hexdigest()[:12]

    def explain(self) -> str:
        """Say when a window opens, as in "At 07:45 on Monday through Friday"."""
        if self.starts_at:
            start = datetime.fromisoformat(self.starts_at)
            return f"At {start:%H:%M} on {start:%A}, {start:%B} {start.day}, {start.year}"
        return CronSim(self.cron, datetime.fromtimestamp(0, UTC)).explain()

    def last_start_ms(self, now_ms: int) -> int | None:
        """Return the latest opening up to `now_ms`."""
        if self.starts_at:
            start_ms = _only_start_ms(self)
            return start_ms if start_ms <= now_ms else None

        before = datetime.fromtimestamp(now_ms // 1000 + 1, ZoneInfo(self.time_zone))
        starts_ms = (round(start.timestamp() * 1000) for start in CronSim(self.cron, before, reverse=True))
        return next((start_ms for start_ms in starts_ms if start_ms <= now_ms), None)

    def next_start_ms(self, now_ms: int) -> int | None:
        """Return the first opening after `now_ms`."""
        return _first_start_ms(self, after_minute=now_ms // MINUTE_MS)

    def has_ended(self, now_ms: int) -> bool:
        """Return whether this is a one-time schedule whose window has closed."""
        return bool(self.starts_at) and _only_start_ms(self) + self.duration_seconds * 1000 <= now_ms

    def windows(self, from_ms: int, to_ms: int) -> Iterator[Window]:
        """Yield windows that cover all the open time in a range, in order. They may overlap."""
        duration_ms = self.duration_seconds * 1000
        while from_ms < to_ms:
            start_ms = self.last_start_ms(from_ms)
            if start_ms is None or start_ms + duration_ms <= from_ms:
                start_ms = self.next_start_ms(from_ms)
            if start_ms is None or start_ms >= to_ms:
                return

            from_ms = start_ms + duration_ms
            yield Window(self, start_ms, from_ms)


class Window(NamedTuple):
    """One occurrence of a schedule."""

    schedule: Schedule
    start_ms: int
    end_ms: int


def parse_schedules(value: object, *, one_time: bool = False) -> tuple[Schedule, ...]:
    """Parse a JSON list of recurring or of one-time schedules, or raise ValueError with the reason."""
    limit = MAX_LISTED_ONE_TIME if one_time else MAX_SCHEDULES
    if not isinstance(value, list | tuple) or len(value) > limit:
        raise ValueError(f"it must be a list of at most {MAX_SCHEDULES} windows")

    schedules = []
    for number, entry in enumerate(value, start=1):
        try:
            schedule = msgspec.convert(entry, Schedule)
        except msgspec.ValidationError as error:
            raise ValueError(f"window {number}: {describe_problem(error).problem}") from error

        if one_time and schedule.cron:
            raise ValueError(f"window {number}: a window with cron belongs in the field schedules")
        if not one_time and schedule.starts_at:
            raise ValueError(f"window {number}: a window with startsAt belongs in oneTimeSchedules")
        schedules.append(schedule)
    return tuple(schedules)


def admit_one_time_schedules(
    schedules: Sequence[Schedule], *, stored: Collection[Schedule], max_segments: int, now_ms: int
) -> list[Schedule]:
    """Check the one-time schedules that are to replace `stored`, and return those to keep.

    A stored schedule that has ended is exempt from the checks. It stays until newer ones need its place.

    Raises:
        ScalingWindowEnded: A new schedule has already ended.
        PolicyInvalid: A schedule needs more than `max_segments`.
        MalformedPolicy: More than MAX_SCHEDULES have not ended.
    """
    ended = [schedule for schedule in schedules if schedule.has_ended(now_ms)]
    pending = [schedule for schedule in schedules if not schedule.has_ended(now_ms)]

    for schedule in ended:
        if schedule not in stored:
            raise ScalingWindowEnded(starts_at=schedule.starts_at, time_zone=schedule.time_zone)

    if problems := list(size_violations(pending, max_segments, field="oneTimeSchedules")):
        raise PolicyInvalid(problem="; ".join(problems), violations=problems)
    if len(pending) > MAX_SCHEDULES:
        problem = f"at most {MAX_SCHEDULES} windows can be open or upcoming"
        raise MalformedPolicy(field="oneTimeSchedules", value=f"of {len(pending)} windows", problem=problem)

    latest_ended = sorted(ended, key=_only_start_ms, reverse=True)[: MAX_SCHEDULES - len(pending)]
    kept_schedules = (*pending, *latest_ended)
    return [schedule for schedule in dict.fromkeys(schedules) if schedule in kept_schedules]


def require_closing(schedules: Iterable[Schedule], *, stored: Collection[Schedule]) -> None:
    """Raise MalformedPolicy for a recurring window that never closes, unless a stored one has its timing."""
    stored_timings = {(schedule.cron, schedule.duration_seconds) for schedule in stored}
    for index, schedule in enumerate(schedules):
        is_new = (schedule.cron, schedule.duration_seconds) not in stored_timings
        if is_new and schedule.duration_seconds >= cron.longest_gap_seconds(schedule.cron):
            problem = (
                f"the window {schedule.label!r} would never close, because it lasts until it opens again."
                " Shorten it, or raise the usual minimum instead"
            )
            field = f"schedules[{index}].durationSeconds"
            raise MalformedPolicy(field=field, value=str(schedule.duration_seconds), problem=problem)


def size_violations(schedules: Iterable[Schedule], max_segments: int, *, field: str) -> Iterator[str]:
    """Yield a message for each schedule of a policy field that needs more than `max_segments`."""
    for schedule in schedules:
        if schedule.min_segments > max_segments:
            yield (
                f"{field}: {schedule.label!r} needs {schedule.min_segments} segments, "
                f"which is above maxSegments ({max_segments})"
            )


def open_window(schedules: Sequence[Schedule], now_ms: int) -> Window | None:
    """Return the open window with the highest minimum, if there is one."""
    open_windows = (window for window in _next_windows(schedules, now_ms) if window.start_ms <= now_ms)
    return max(open_windows, key=lambda window: (window.schedule.min_segments, window.end_ms), default=None)


def find_min_consumers(schedules: Sequence[Schedule], subscription: str, now_ms: int) -> int:
    """Return the highest minimum that an open window has for a subscription's consumers, or 0."""
    open_windows = (window for window in _next_windows(schedules, now_ms) if window.start_ms <= now_ms)
    return max((window.schedule.min_consumers.get(subscription, 0) for window in open_windows), default=0)


def names_consumers(override: Mapping[str, Any] | None) -> bool:
    """Return whether a window of a policy override has the field `minConsumers`."""
    lists = ((override or {}).get(field) or () for field in ("schedules", "oneTimeSchedules"))
    return any("minConsumers" in window for windows in lists for window in windows)


def next_change_ms(schedules: Sequence[Schedule], now_ms: int) -> int | None:
    """Return the next time at which the result of `open_window` can change."""
    windows = _next_windows(schedules, now_ms)
    changes_ms = (window.start_ms if window.start_ms > now_ms else window.end_ms for window in windows)
    return min(changes_ms, default=None)


def _next_windows(schedules: Iterable[Schedule], now_ms: int) -> Iterator[Window]:
    """Yield each schedule's first window that has not ended."""
    for schedule in schedules:
        duration_ms = schedule.duration_seconds * 1000
        start_ms = _first_start_ms(schedule, after_minute=(now_ms - duration_ms) // MINUTE_MS)
        if start_ms is not None:
            yield Window(schedule, start_ms, start_ms + duration_ms)


@lru_cache(maxsize=1_024)
def _first_start_ms(schedule: Schedule, *, after_minute: int) -> int | None:
    if schedule.starts_at:
        only_ms = _only_start_ms(schedule)
        return only_ms if only_ms > after_minute * MINUTE_MS else None

    after = datetime.fromtimestamp(after_minute * 60, ZoneInfo(schedule.time_zone))
    starts_ms = (round(start.timestamp() * 1000) for start in CronSim(schedule.cron, after))
    # In a repeated hour, a later local time can be an earlier instant.
    return next((start_ms for start_ms in starts_ms if start_ms > after_minute * MINUTE_MS), None)


@lru_cache(maxsize=1_024)
def _only_start_ms(schedule: Schedule) -> int:
    # A clock change can skip or repeat a local time. Resolving it as a cron expression gives such a time the
    # same meaning in one-time and in recurring schedules.
    start = datetime.fromisoformat(schedule.starts_at).replace(tzinfo=ZoneInfo(schedule.time_zone))
    matches = CronSim(f"{start.minute} {start.hour} {start.day} {start.month} *", start - timedelta(days=1))
    return round(next(matches).timestamp() * 1000)


def _check_local_time(text: str) -> None:
    if not LOCAL_TIME.fullmatch(text):
        raise InvalidField(
            "startsAt", f"startsAt {text!r} must be a local time such as 2027-11-26T08:00, without an offset"
        )
    try:
        datetime.fromisoformat(text)
    except ValueError as error:
        raise InvalidField("startsAt", f"startsAt {text!r} is invalid ({error})") from error
