"""JSON schemas for the load reports and rollups that the load pipeline sends.

A single out-of-range value or unknown field causes the whole report to be rejected.
"""

from collections.abc import Sequence
from math import isfinite
from typing import Annotated, TypeVar

import msgspec
from msgspec import Meta

from scalable.domain.errors import MalformedLoadReport

ROLLUP_PARTS = 32
MAX_REPORTED_LOADS = 10_000
MAX_REPORTED_ROLLUPS = 2_000
MAX_BIGINT = 2**63 - 1
MAX_TIME_MS = 253_402_300_799_000
"""The last second of the year 9999, the latest time that a `datetime` can hold."""
MAX_RATE = 1e30
"""Higher than any real rate, but low enough that sums and products stay finite."""

Identifier = Annotated[int, Meta(ge=0, le=MAX_BIGINT)]
TimeMs = Annotated[int, Meta(ge=0, le=MAX_TIME_MS)]
Rate = Annotated[float, Meta(ge=0, le=MAX_RATE)]
Parts = Annotated[list[Rate], Meta(min_length=ROLLUP_PARTS, max_length=ROLLUP_PARTS)]
_Schema = TypeVar("_Schema", bound=msgspec.Struct)


class ReportedLoad(msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True, rename="camel"):
    """A segment's inbound and outbound rates, in messages and bytes per second."""

    topic: str
    incarnation: Identifier
    segment_id: Identifier
    msg_rate_in: Rate
    bytes_rate_in: Rate
    msg_rate_out: Rate
    bytes_rate_out: Rate

    @property
    def rates(self) -> tuple[float, float, float, float]:
        return self.msg_rate_in, self.bytes_rate_in, self.msg_rate_out, self.bytes_rate_out


class ReportedRollup(msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True, rename="camel"):
    """A segment's mean and peak inbound message rate during one minute, for each 1/32 of its range.

    The other three rates are means for the whole segment. All means cover only `observed_ms`.
    """

    topic: str
    incarnation: Identifier
    segment_id: Identifier
    minute_ms: TimeMs
    mean: Parts
    max: Parts
    observed_ms: Annotated[int, Meta(ge=1, le=60_000)] = 60_000
    bytes_rate_in: Rate = 0.0
    msg_rate_out: Rate = 0.0
    bytes_rate_out: Rate = 0.0


def parse_loads(loads: object) -> list[ReportedLoad]:
    """Parse the segment loads of a report, or raise MalformedLoadReport."""
    parsed = _convert(loads, ReportedLoad, MAX_REPORTED_LOADS)
    for index, load in enumerate(parsed):
        _check_finite(load.rates, f"loads[{index}]")
    return parsed


def parse_rollups(rollups: object) -> list[ReportedRollup]:
    """Parse a list of rollups, or raise MalformedLoadReport."""
    parsed = _convert(rollups, ReportedRollup, MAX_REPORTED_ROLLUPS)
    for index, rollup in enumerate(parsed):
        _check_finite([*rollup.mean, *rollup.max], f"rollups[{index}]")
        if rollup.minute_ms % 60_000:
            raise MalformedLoadReport(problem=f"rollups[{index}].minuteMs is not the start of a minute")
    return parsed


def _convert(value: object, schema: type[_Schema], limit: int) -> list[_Schema]:
    if not isinstance(value, Sequence) or isinstance(value, str | bytes):
        raise MalformedLoadReport(problem="expected a list")
    if len(value) > limit:
        raise MalformedLoadReport(problem=f"{len(value)} entries exceed the limit of {limit}")
    try:
        return msgspec.convert(value, list[schema])  # type: ignore[valid-type]
    except (msgspec.ValidationError, OverflowError) as error:
        raise MalformedLoadReport(problem=str(error)) from error


def _check_finite(rates: Sequence[float], location: str) -> None:
    if not all(isfinite(rate) and rate >= 0 for rate in rates):
        raise MalformedLoadReport(problem=f"{location} has a negative or non-finite rate")
