"""Convert rows of the `nycflights13` data set to keyed events."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path

from launch.processes.process import LaunchError

DISTRIBUTION = "nycflights13"
MISSING = frozenset({"", "NA"})
TEXT_COLUMNS = frozenset({"carrier", "tailnum", "origin", "dest", "time_hour"})


@dataclass(frozen=True, slots=True)
class Event:
    """An event with its sequence number. The key is None if the row lacks one."""

    number: int
    key: str | None
    value: bytes


def event(number: int, row: Mapping[str, str], *, key: str) -> Event:
    """Build an event from a CSV row. `key` names the key column."""
    fields = {name: _typed(name, text) for name, text in row.items()}
    value = json.dumps({"number": number, **fields}, separators=(",", ":")).encode()
    return Event(number, None if row[key] in MISSING else row[key], value)


def _typed(name: str, text: str) -> str | int | float | None:
    if text in MISSING:
        return None
    if name in TEXT_COLUMNS:
        return text
    return int(text) if text.lstrip("-").isdigit() else float(text)


def table_file(name: str) -> Path:
    """Locate a data file without importing the package, which needs the removed `pkg_resources`."""
    try:
        files = distribution(DISTRIBUTION).files or []
    except PackageNotFoundError as error:
        raise LaunchError(f"the package {DISTRIBUTION} is not installed") from error
    found = [Path(str(file.locate())) for file in files if file.name == name]
    if not found:
        raise LaunchError(f"the package {DISTRIBUTION} has no {name}")
    return found[0]
