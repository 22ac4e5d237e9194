"""Refuse the rows that a spreadsheet has for its human readers: units below the header, and a final total.

They have as many cells as the data, so only their content gives them away. Each rule needs several signs,
because an ordinary table can have a customer named Total, or a missing value in its first row.
"""

import math
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from scalable.wire.files.messages import BadInput

TOTAL_LABELS = frozenset(
    {"total", "totals", "grand total", "sum", "summe", "gesamt", "totaal", "totale", "итого", "合计", "合計"}
)
MISSING_VALUES = frozenset({"", "-", "?", "na", "n/a", "#n/a", "nan", "null", "none"})
MIN_COMPARED_ROWS = 2
_FIGURE = re.compile(r"\W*+\d[\W\d]*+")  # Such as -3, $1,209.50 or 2026-01-30
_DIGIT = re.compile(r"\d")


class Row(NamedTuple):
    line: int
    cells: list[str]


def refuse_units(first_rows: Sequence[Row]) -> None:
    """Refuse a first row that has only words, and only in columns of figures. The rows have equal lengths."""
    if len(first_rows) <= MIN_COMPARED_ROWS or len(first_rows[0].cells) == 1:
        return

    columns = zip(*(row.cells for row in first_rows), strict=True)
    filled = [column for column in columns if column[0].strip().lower() not in MISSING_VALUES]
    if filled and all(not _DIGIT.search(top) and all(map(_FIGURE.fullmatch, rest)) for top, *rest in filled):
        problem = "looks like units or a second header. Remove it, or move it down if it is data"
        raise BadInput(first_rows[0].line, problem)


def refuse_total(rows: Iterator[tuple[int, list[str]]]) -> Iterator[tuple[int, list[str]]]:
    """Pass on the rows, but raise BadInput if the last is a total of the others."""
    previous: list[str] = []
    last_column_sum: float | None = 0.0

    for line, cells in rows:
        if previous and cells[0].strip(" :").lower() in TOTAL_LABELS:
            following = next(rows, None) if _is_total(cells, previous, last_column_sum) else ()
            if following is None:
                raise BadInput(line, "looks like a total. Remove it, or move it up if it is data")

            # The label is an ordinary value in this table.
            yield line, cells
            if following:
                yield following
            yield from rows
            return

        if last_column_sum is not None:
            try:
                last_column_sum += _to_number(cells[-1])
            except ValueError:
                last_column_sum = None
        previous = cells
        yield line, cells


def _is_total(cells: list[str], previous: list[str], last_column_sum: float | None) -> bool:
    """A total has only figures. It leaves the other columns empty, or else it ends with their sum."""
    figures = [cell for cell in cells[1:] if cell.strip()]
    if not figures or not all(map(_FIGURE.fullmatch, figures)):
        return False
    if any(above.strip() and not cell.strip() for cell, above in zip(cells, previous, strict=True)):
        return True

    try:
        return last_column_sum is not None and math.isclose(_to_number(cells[-1]), last_column_sum)
    except ValueError:
        return False


def _to_number(cell: str) -> float:
    return float(cell.replace(",", ".") or 0)
