"""Flight departures from New York in 2013, keyed by the aircraft's tail number."""

import csv
import io
import zipfile
from collections.abc import Iterator, Sequence
from itertools import islice

from launch.demo.events import Event, event, table_file

ARCHIVE = "flights.csv.zip"
TOTAL_FLIGHTS = 336_776
ORDER = ("year", "month", "day", "sched_dep_time", "carrier", "flight", "origin")


def read_flights(count: int) -> Iterator[Event]:
    """Return the first `count` flights, ordered by scheduled departure, carrier, flight and origin.

    Sorting happens before this function returns. The events are built lazily.
    """
    header, lines = _sorted_lines()
    rows = enumerate(csv.reader(islice(lines, count)))
    return (event(number, dict(zip(header, row, strict=True)), key="tailnum") for number, row in rows)


def _sorted_lines() -> tuple[list[str], Iterator[str]]:
    with zipfile.ZipFile(table_file(ARCHIVE)) as archive, archive.open(archive.namelist()[0]) as member:
        lines = io.TextIOWrapper(member, encoding="utf-8", newline="").read().splitlines()
    header = next(csv.reader(lines[:1]))
    columns = [header.index(name) for name in ORDER]
    keyed = sorted((_sort_key(row, columns), index) for index, row in enumerate(csv.reader(lines[1:]), 1))
    return header, (lines[index] for _, index in keyed)


def _sort_key(row: Sequence[str], columns: Sequence[int]) -> str:
    """Build a sort key. Zero-padded strings use less memory than tuples."""
    return " ".join(row[column].zfill(5) for column in columns)
