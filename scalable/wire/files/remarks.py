"""Refuse rows that are not what their place says: data as the header, units below it, and a final total.

They have as many cells as the others, so only their content gives them away. Each rule needs several signs,
because an ordinary table can have a customer named Total, or a missing value in its first row.
"""

import math
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from scalable.wire.files.messages import BadInput, Remedy
from scalable.wire.files.numbers import DECIMAL_MARKS, add_up, parse_number

TOTAL_LABELS = frozenset(
    {"total", "totals", "grand total", "sum", "summe", "gesamt", "totaal", "totale", "итого", "合计", "合計"}
)
MISSING_VALUES = frozenset({"", "-", "?", "na", "n/a", "#n/a", "nan", "null", "none", "\\n"})
MIN_COMPARED_ROWS = 2
MAX_VALUE_CHARACTERS = 200
"""A longer cell is text."""
ADDED_CELLS = 1_000
"""Adding many cells at once is far quicker than adding each."""
_SPELLED_LABELS = frozenset(
    spell(label) for label in TOTAL_LABELS for spell in (str.lower, str.upper, str.title, str.capitalize)
)
_FIGURE = re.compile(r"\W*+\d[\W\d]*+")  # Such as -3, $1,209.50 or 2026-01-30
_DIGIT = re.compile(r"\d")
_NONZERO_DIGIT = re.compile(r"[1-9]")
_DIGITS = re.compile(r"\d+")
_NUMBER = re.compile(r"\d++(?:[.,']\d++)*+")
_WORD = re.compile(r"[^\W\d]++")
_CURRENCY_PADDING = "$€£¥ \xa0"
_VALUE = re.compile(
    rf"""{_FIGURE.pattern}
    | [\W\d]++e[+-]?\d++              # 1.5e-3
    | \d{{4}}-\d\d-\d\d[t\ ]\d.*      # A timestamp
    | [^@\s]++@[^@\s.]++\.\S++        # An email address
    | https?://\S++
    | (?=.*\d)[\da-f-]{{24,}}+        # A UUID or a hash
    | true | false""",
    re.VERBOSE | re.IGNORECASE,
)


class Row(NamedTuple):
    line: int
    cells: list[str]


def is_data(first_rows: Sequence[Row]) -> bool:
    """Return whether the first row has values like those below it, instead of their names."""
    top, *rest = (row.cells for row in first_rows)
    # Below a title, the rows are longer.
    below = [cells for cells in rest if len(cells) >= len(top) and not "".join(cells[len(top) :]).strip()]
    if rest and not below:
        return False

    values: list[str] = []
    names: list[str] = []
    for column in zip(top, *below, strict=False):
        first, *others = (cell.strip()[:MAX_VALUE_CHARACTERS] for cell in column)
        others = [cell for cell in others if cell.lower() not in MISSING_VALUES]
        if first.lower() in MISSING_VALUES:
            continue
        if _is_alike(first, others):
            values.append(first)
        elif others and all(map(_VALUE.fullmatch, others)):
            names.append(first)

    # A header such as `id,2025,2026` has a name above values, and its other cells have one form.
    if names:
        return len(values) > len(names) and len(set(map(_mask_digits, values))) > 1
    return bool(values)


def _is_alike(first: str, others: list[str]) -> bool:
    if _VALUE.fullmatch(first):
        return 2 * sum(bool(_VALUE.fullmatch(cell)) for cell in others) >= len(others)
    if not others or not _DIGIT.search(first):
        return False

    # Such as ORD-17 above ORD-18, or 14-Mar-2026 above 2-Apr-2026. But icd10 above J45 is a name.
    forms = [_NUMBER.sub("0", cell) for cell in (first, *others)]
    if first[0].isdigit() or forms[0].count("0") > 1:
        forms = [_WORD.sub("a", form) for form in forms]
    return 2 * forms[1:].count(forms[0]) > len(others)


def is_value(cell: str) -> bool:
    """Return whether a cell has a number, a date, an address or the like, as opposed to words."""
    return bool(_VALUE.fullmatch(cell.strip()[:MAX_VALUE_CHARACTERS]))


def _mask_digits(cell: str) -> str:
    return _DIGITS.sub("0", cell)


def refuse_data(first_rows: Sequence[Row]) -> None:
    if first_rows and is_data(first_rows):
        raise BadInput(first_rows[0].line, "looks like data, not like a header", remedy=Remedy.COLUMNS)


def refuse_units(first_rows: Sequence[Row]) -> None:
    """Refuse a first row that has only words, and only in columns of figures. The rows have equal lengths."""
    if len(first_rows) <= MIN_COMPARED_ROWS or len(first_rows[0].cells) == 1:
        return

    columns = zip(*(row.cells for row in first_rows), strict=True)
    filled = [column for column in columns if column[0].strip().lower() not in MISSING_VALUES]
    if filled and all(not _DIGIT.search(top) and all(map(_FIGURE.fullmatch, rest)) for top, *rest in filled):
        problem = "looks like units or a second header. Remove it, or move it down if it is data"
        raise BadInput(first_rows[0].line, problem)


def refuse_total(rows: Iterator[tuple[int, list[str]]], marks: list[str]) -> Iterator[tuple[int, list[str]]]:
    """Pass on the rows, but raise BadInput if the last is a total of the others.

    `marks` are the decimal marks that the table may have.
    """
    held = next(rows, None)
    if held is None:
        return

    column = _ColumnSum(held[1], marks)
    index, waiting = column.index, column.waiting
    previous: list[str] = []
    try:
        for following in rows:
            previous = held[1]
            if previous[0] in _SPELLED_LABELS:  # It is an ordinary value in this table.
                break

            waiting.append(previous[index])
            if len(waiting) == ADDED_CELLS or len(previous[index]) > MAX_VALUE_CHARACTERS:
                column.add_waiting()
            yield held
            held = following
        else:
            column.add_waiting()
            following = held
    except BadInput:
        yield held
        raise

    if following is not held:
        yield from (held, following)
        yield from rows
    elif previous and _is_total(held[1], previous, column):
        raise BadInput(held[0], "looks like a total. Remove it, or move it up if it is data")
    else:
        yield held


class _ColumnSum:
    """The sum of the last column that starts with a number, for each decimal mark that fits its cells."""

    def __init__(self, first_cells: list[str], marks: list[str]) -> None:
        numbers = [index for index, cell in enumerate(first_cells) if index and _is_number(cell)]
        self.index = max(numbers, default=len(first_cells) - 1)
        self.waiting: list[str] = []
        self.first_summands: list[str] = []
        """The first cells other than zero."""
        self._has_currency = first_cells[self.index] != first_cells[self.index].strip(_CURRENCY_PADDING)
        self._sums = dict.fromkeys(marks, 0.0)

    def add_waiting(self) -> None:
        if len(self.first_summands) <= MIN_COMPARED_ROWS:
            self.first_summands += filter(_NONZERO_DIGIT.search, self.waiting)
        if self._has_currency and self._sums:
            self.waiting[:] = [cell.strip(_CURRENCY_PADDING) for cell in self.waiting]

        if "".join(self.waiting).isdigit():  # Either mark gives the same sum.
            parts = dict.fromkeys(self._sums, add_up(self.waiting, "."))
        else:
            parts = {mark: add_up(self.waiting, mark) for mark in self._sums}
        self._sums = {mark: self._sums[mark] + part for mark, part in parts.items() if part is not None}
        self.waiting.clear()

    def find_in(self, cells: list[str]) -> float | None:
        """Return the sum if the row has it in this column."""
        for mark, total in self._sums.items():
            number = parse_number(cells[self.index].strip().strip(_CURRENCY_PADDING), mark)
            if number and math.isclose(float(number), total):
                return float(number)
        return None


def _is_number(cell: str) -> bool:
    return any(parse_number(cell.strip().strip(_CURRENCY_PADDING), mark) for mark in DECIMAL_MARKS)


def _is_total(cells: list[str], previous: list[str], column: _ColumnSum) -> bool:
    """A total has a label and only figures. It leaves other columns empty, or has the sum of a column."""
    filled = [cell for cell in cells if cell.strip()]
    has_label = cells[0].strip() or not _FIGURE.fullmatch(filled[0])  # It can stand beside the figures.
    label, *figures = filled if has_label else ["", *filled]
    if not figures or not all(map(_FIGURE.fullmatch, figures)):
        return False

    label = label.strip(" :").lower()
    has_gap = any(above.strip() and not cell.strip() for cell, above in zip(cells, previous, strict=True))
    total = column.find_in(cells)
    if label in TOTAL_LABELS:
        return has_gap or total is not None
    summands = column.first_summands
    if not total or len(summands) < MIN_COMPARED_ROWS or _DIGIT.search(label):
        return False
    if cells[column.index] in summands:  # The others cancel out, as a sale and its refund do.
        return False

    # The label can be in any language. But 1, 2 and 3 are data, so the sum must be no coincidence.
    signs = [
        has_gap,
        len(summands) > MIN_COMPARED_ROWS,
        not total.is_integer() or len(f"{abs(total):.0f}".strip("0")) > 2,
        any(known in label for known in TOTAL_LABELS),
    ]
    return sum(signs) > 1
