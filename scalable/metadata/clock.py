"""The database clock, and conversions between datetimes and Unix milliseconds."""

from datetime import UTC, datetime, timedelta

from django.db.models import BigIntegerField, DateTimeField, Func, Value
from django.db.models.expressions import CombinedExpression

from scalable.db import prepared

MAX_TIME_MS = 253_402_300_799_000
"""The end of the year 9999, after which Python has no dates."""


class ClockTimestamp(Func):
    """The current database time. Unlike `now()`, it advances during a transaction."""

    function = "clock_timestamp"
    output_field = DateTimeField()


class Milliseconds(Func):
    """Convert a timestamp column to Unix milliseconds in SQL."""

    template = "(extract(epoch FROM %(expressions)s) * 1000)::bigint"
    output_field = BigIntegerField()


def seconds_from_now(seconds: float) -> CombinedExpression:
    """Return an expression for the database time plus `seconds`."""
    return ClockTimestamp() + Value(timedelta(seconds=seconds))


NOW: prepared.Query[datetime] = prepared.Query("SELECT clock_timestamp()", lambda rows: rows[0][0])


def database_now() -> datetime:
    """Return the database time, which serves as the common clock of all processes."""
    return NOW()


def to_datetime(time_ms: int) -> datetime:
    """Convert Unix milliseconds to a UTC datetime."""
    return datetime.fromtimestamp(time_ms / 1000, tz=UTC)


def milliseconds(time: datetime) -> int:
    """Convert a datetime to Unix milliseconds."""
    return round(time.timestamp() * 1000)


def optional_milliseconds(time: datetime | None) -> int | None:
    return None if time is None else milliseconds(time)
