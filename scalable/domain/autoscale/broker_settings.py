"""Read server-wide policy defaults from Pulsar-style broker settings (PIP-483, Configuration).

A value is a plain number or has a unit: `60s` or `5m` for durations, `50MB` (decimal) for sizes, or `25%`.
Schedules are a JSON list.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from scalable.domain.autoscale.policy import ATTRIBUTES, parse_override, resolve, validate
from scalable.domain.errors import MalformedPolicy
from scalable.domain.load.rates import DEFAULT_CHANGE_THRESHOLD

PREFIX = "scalableTopic"
CHANGE_THRESHOLD = f"{PREFIX}LoadReportRateChangeThreshold"
UNITS: Mapping[str, float] = {
    "ms": 0.001,
    "s": 1,
    "m": 60,
    "h": 3_600,
    "d": 86_400,
    "b": 1,
    "kb": 1e3,
    "mb": 1e6,
    "gb": 1e9,
    "%": 0.01,
}
_QUANTITY = re.compile(r"(?P<number>[+-]?[0-9][0-9_]*(?:\.[0-9]+)?)\s*(?P<unit>[a-z%]*)", re.IGNORECASE)


def setting_name(field: str) -> str:
    """Return the name of the broker setting that provides a policy field's default."""
    if field == "enabled":
        return f"{PREFIX}AutoScaleEnabled"
    return PREFIX + field[0].upper() + field[1:].removesuffix("Seconds")


SETTINGS: dict[str, str] = {setting_name(field): field for field in ATTRIBUTES}


def policy_defaults(environment: Mapping[str, str]) -> dict[str, Any]:
    """Return the configured policy defaults, or raise MalformedPolicy or PolicyInvalid."""
    configured = {
        field: _parse_value(environment[name]) for name, field in SETTINGS.items() if environment.get(name)
    }
    defaults = parse_override({field: _normalize_number(value) for field, value in configured.items()})
    validate(resolve(defaults=defaults).policy)
    return defaults


def change_threshold(environment: Mapping[str, str]) -> float:
    """Return the relative rate change above which a load report is stored, or raise MalformedPolicy."""
    text = environment.get(CHANGE_THRESHOLD)
    value = _parse_value(text) if text else DEFAULT_CHANGE_THRESHOLD
    if isinstance(value, bool) or not isinstance(value, int | float) or value < 0:
        raise MalformedPolicy(
            field=CHANGE_THRESHOLD, value=str(text), problem="it must be a non-negative fraction, such as 25%"
        )
    return float(value)


def _parse_value(text: str) -> Any:
    if text.startswith("["):
        with suppress(ValueError):
            return json.loads(text)
    if text.lower() in {"true", "false"}:
        return text.lower() == "true"
    match = _QUANTITY.fullmatch(text.strip())
    if match is None or (match["unit"] and match["unit"].lower() not in UNITS):
        return text
    number = float(match["number"].replace("_", ""))
    return number * UNITS[match["unit"].lower()] if match["unit"] else number


def _normalize_number(value: Any) -> Any:
    """Convert a float such as 64.0 to an int, so that integer fields accept it."""
    is_integral = isinstance(value, float) and value.is_integer()
    return int(value) if is_integral else value
