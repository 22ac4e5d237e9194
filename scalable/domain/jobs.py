"""Kinds, states and option validation for Spark batch jobs."""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, timedelta, timezone
from enum import StrEnum
from typing import Any

from scalable.domain.autoscale.policy import PROFILES, parse_override, resolve, validate
from scalable.domain.days import FIRST_DAY, parse_day
from scalable.domain.errors import InvalidParameter
from scalable.domain.names import NamespaceName

PUBLISHED_RULES = ("pravega", "ydb")
"""Scaling rules of other systems that a replay can use as baselines."""
MAX_POLICIES = 16
MAX_SEGMENTS = 65_536
MAX_RATE = 1e12
MAX_WARM_UP_SECONDS = 86_400.0
UTC_OFFSET = "SCALABLE_UTC_OFFSET"
MAX_UTC_OFFSET = timedelta(hours=14)
NIGHTLY_DELAY = timedelta(minutes=20)
"""The nightly jobs start this long after midnight, so that the history has the day's last minutes."""
DAY_OPTIONS = ("day", "lastDay", "before")
_POLICY_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}")


class JobKind(StrEnum):
    """A type of batch job. The value is the name of the module that implements it."""

    DAILY_REPORT = "daily_report"
    COMPACT = "compact"
    POLICY_REPLAY = "policy_replay"


class JobState(StrEnum):
    """The lifecycle state of a job."""

    QUEUED = "QUEUED"
    RUNNING = "RUNNING"
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    CANCELLED = "CANCELLED"

    @property
    def is_finished(self) -> bool:
        return self not in UNFINISHED


UNFINISHED = (JobState.QUEUED, JobState.RUNNING)


@dataclass(frozen=True, slots=True)
class Counts:
    """A job's stages and tasks. The totals grow as Spark plans more stages."""

    stages_done: int = 0
    stages_total: int = 0
    tasks_done: int = 0
    tasks_total: int = 0


OPTIONS: Mapping[JobKind, frozenset[str]] = {
    JobKind.DAILY_REPORT: frozenset({"day"}),
    JobKind.COMPACT: frozenset({"before"}),
    JobKind.POLICY_REPLAY: frozenset(
        {
            *("day", "lastDay", "namespace", "profiles", "policies"),
            *("capacity", "maxSegments", "warmUpSeconds"),
        }
    ),
}
"""The options that each kind accepts. The job provides defaults for omitted ones."""


def history_zone(environment: Mapping[str, str]) -> timezone:
    """Return the time zone whose midnight separates the days of the load history. Raises ValueError."""
    text = environment.get(UTC_OFFSET) or "+00:00"
    if match := re.fullmatch(r"([+-])([0-9]{2}):([0-5][0-9])", text):
        sign, hours, minutes = match.groups()
        offset = timedelta(hours=int(hours), minutes=int(minutes))
        if offset <= MAX_UTC_OFFSET:
            return timezone(offset if sign == "+" else -offset)

    raise ValueError(f"{UTC_OFFSET}={text} must be an offset from -14:00 to +14:00, such as +05:30.")


def check_options(kind: JobKind, options: Mapping[str, Any], *, today: date) -> dict[str, Any]:
    """Validate and normalize a job's options. Dates must not be after `today`.

    Raises InvalidParameter or InvalidName. Policies can also raise UnknownField, MalformedPolicy or
    PolicyInvalid.
    """
    checked_options = {}
    for name, value in options.items():
        if name not in OPTIONS[kind]:
            raise _invalid(name, value, f"{kind} jobs have no such option")
        if name in DAY_OPTIONS:
            checked_options[name] = _day(name, value, today)
        else:
            checked_options[name] = _CHECKS[name](name, value)

    first_day = checked_options.get("day")
    last_day = checked_options.get("lastDay")
    if last_day is not None and (first_day is None or last_day < first_day):
        raise _invalid("lastDay", last_day, "it needs a first day, and must not be before that")
    return checked_options


def _invalid(name: str, value: object, problem: str) -> InvalidParameter:
    return InvalidParameter(parameter=name, value=str(value)[:100], problem=problem)


def _day(name: str, value: Any, today: date) -> str:
    try:
        day = parse_day(value)
    except TypeError, ValueError:
        raise _invalid(name, value, f"it must be a YYYY-MM-DD date on or after {FIRST_DAY}") from None
    if day > today:
        raise _invalid(name, value, f"it is in the future (today is {today})")
    return day.isoformat()


def _namespace(name: str, value: Any) -> str:
    return str(NamespaceName.parse(value)) if value else ""


def _number(maximum: float, *, allow_zero: bool = False) -> Callable[[str, Any], float]:
    lower_bound = "0 or more" if allow_zero else "above 0"

    def check(name: str, value: Any) -> float:
        if not 0 <= value <= maximum or (value == 0 and not allow_zero):
            raise _invalid(name, value, f"it must be {lower_bound} and at most {maximum:,.0f}")
        return float(value)

    return check


def _count(name: str, value: Any) -> int:
    return int(_number(MAX_SEGMENTS)(name, value))


def _profiles(name: str, value: Sequence[str]) -> list[str]:
    known_profiles = (*PROFILES, *PUBLISHED_RULES)
    for profile in value:
        if profile not in known_profiles:
            raise _invalid(name, profile, f"it must be one of {', '.join(known_profiles)}")
    return list(dict.fromkeys(value))


def check_policies(name: str, value: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Validate a mapping of display names to policy overrides. Raises the same errors as `check_options`."""
    if len(value) > MAX_POLICIES:
        raise _invalid(name, len(value), f"at most {MAX_POLICIES} policies are allowed")

    policies = {}
    for policy, body in value.items():
        if not _POLICY_NAME.fullmatch(policy) or policy in PROFILES or policy in PUBLISHED_RULES:
            raise _invalid(
                name,
                policy,
                "a name must use only a-z, 0-9, '.', '_' and '-', and must not be a profile name",
            )

        policies[policy] = parse_override(body)
        validate(resolve(policies[policy]).policy)
    return policies


_CHECKS: Mapping[str, Callable[[str, Any], Any]] = {
    "namespace": _namespace,
    "capacity": _number(MAX_RATE),
    "maxSegments": _count,
    "warmUpSeconds": _number(MAX_WARM_UP_SECONDS, allow_zero=True),
    "profiles": _profiles,
    "policies": check_policies,
}
