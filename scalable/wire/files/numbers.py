"""Read a table's numbers, which all have the same decimal mark: a point or a comma.

The other mark can group thousands, as spaces and apostrophes can. So `1.250` is *ambiguous*, whereas `12,50`
and `1,234.5` each *prove* one mark.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import cache

from scalable.wire.files.messages import BadInput, Remedy

DECIMAL_MARKS = {".": "point", ",": "comma"}
MAX_SHOWN_CHARACTERS = 40
_OTHER_MARKS = {".": ",", ",": "."}
_SPACERS = " '\xa0\u2009\u202f\u2019"


def _describe_number(mark: str) -> str:
    fraction = rf"(?:[{mark}][0-9]*+)?"
    ungrouped = rf"(?:[0-9]++{fraction}|[{mark}][0-9]++)(?:[eE][+-]?[0-9]++)?"
    groups = rf"(?:[{_OTHER_MARKS[mark]}][0-9]{{3}})++|(?:[{_SPACERS}][0-9]{{3}})++"
    return rf"[+\-\u2212]?(?:{ungrouped}|[1-9][0-9]{{0,2}}(?:{groups}){fraction})"


_NUMBERS = {mark: re.compile(_describe_number(mark)) for mark in DECIMAL_MARKS}
_COLUMNS = {mark: re.compile(rf"(?:{_describe_number(mark)}\n|\n)*+") for mark in DECIMAL_MARKS}
_TRANSLATIONS = {
    mark: str.maketrans(f"{mark}\u2212", ".-", other + _SPACERS) for mark, other in _OTHER_MARKS.items()
}
_PARTS = re.compile(r"\+?(-?)0*+([0-9]*+)\.?([0-9]*+)(.*)")

# Most cells have one of these forms, and need no closer look.
_PLAIN_COLUMNS = {mark: re.compile(rf"[-0-9\n{mark}]*+") for mark in DECIMAL_MARKS}
_PLAIN_INTEGER = re.compile(r"-?(?:[1-9][0-9]*+|0)")
_PLAIN_NUMBERS = {
    mark: re.compile(rf"{_PLAIN_INTEGER.pattern}(?:[{mark}][0-9]++)?") for mark in DECIMAL_MARKS
}
_PLAIN_THOUSANDTHS = re.compile(rf"-?[1-9][0-9]{{0,2}}\.[0-9]{{3}}|{_PLAIN_INTEGER.pattern}")
_PLAIN_WITHOUT_PROOF = re.compile(r"-?(?:[1-9][0-9]{0,2}[.,][0-9]{3}|[0-9]*+)")


def parse_number(cell: str, mark: str) -> str | None:
    """Return the number as JSON writes it, or None if the cell is no number with this decimal mark."""
    parts = _NUMBERS[mark].fullmatch(cell) and _PARTS.fullmatch(cell.translate(_TRANSLATIONS[mark]))
    if not parts:
        return None

    sign, whole, fraction, exponent = parts.groups()
    return f"{sign}{whole or 0}{'.' if fraction else ''}{fraction}{exponent}"


def add_up(cells: Sequence[str], mark: str) -> float | None:
    """Return the sum, or None unless each cell is empty or a number with this decimal mark."""
    column = "\n".join(cells)
    if _PLAIN_COLUMNS[mark].fullmatch(column):
        with suppress(ValueError):
            return sum(map(float, column.replace(",", ".").split()))

    column = "\n".join(map(str.strip, cells)) + "\n"
    if not _COLUMNS[mark].fullmatch(column):
        return None
    return sum(map(float, column.translate(_TRANSLATIONS[mark]).split()))


def find_first_proof(rows: Iterable[tuple[int, list[str]]], columns: Sequence[int]) -> tuple[int, str] | None:
    """Return the first number in these columns that has only one possible mark, and its line."""
    with suppress(BadInput):  # A malformed row is refused in its turn, after the rows before it.
        for line, cells in rows:
            for column in columns:
                if not _PLAIN_WITHOUT_PROOF.fullmatch(cells[column]) and _is_proof(cells[column].strip()):
                    return line, cells[column].strip()
    return None


class BadCell(ValueError):
    """A `BadInput` whose line is not known yet."""

    def __init__(self, problem: str, remedy: Remedy | None = None, suggestion: str | None = None) -> None:
        super().__init__(problem)
        self._remedy = remedy
        self._suggestion = suggestion

    def locate(self, line: int) -> BadInput:
        return BadInput(line, str(self), remedy=self._remedy, suggestion=self._suggestion)


class _Ambiguous(BadCell):
    def __init__(self, cell: str) -> None:
        meanings = " or ".join(f"{float(parse_number(cell, mark) or 0):g}" for mark in DECIMAL_MARKS)
        super().__init__(f"has the number {cell!r}, which could mean {meanings}", Remedy.DECIMAL_MARK)


class _Basis(Enum):
    CHOSEN = auto()
    PROVEN = auto()
    ASSUMED = auto()
    """A table that is separated by commas has decimal points."""


class Notation:
    """The decimal mark of one table. Without a choice or an assumption, the first proof decides.

    Args:
        find_proof: Returns the whole table's result of `find_first_proof`. It is called at most once.
    """

    def __init__(
        self,
        chosen_mark: str | None = None,
        *,
        assumes_point: bool = False,
        find_proof: Callable[[], tuple[int, str] | None] = lambda: None,
    ) -> None:
        self.mark: str | None = None
        self._basis: _Basis | None = None
        self._proof = ""
        self._find_proof = cache(find_proof)
        self._is_plain = _PLAIN_INTEGER.fullmatch

        if chosen_mark:
            self._decide(chosen_mark, _Basis.CHOSEN)
        elif assumes_point:
            self.mark = "."
            self._basis = _Basis.ASSUMED

    @property
    def possible_marks(self) -> list[str]:
        is_open = self.mark is None or self._basis is _Basis.ASSUMED
        return [mark for mark in DECIMAL_MARKS if is_open or mark == self.mark]

    def survey(self, rows: Iterable[tuple[int, list[str]]], columns: Sequence[int]) -> None:
        """Let all numbers decide. Raises BadInput if they prove both marks, or need one and prove none."""
        doubt: BadInput | None = None
        line = 0
        # A malformed row is refused in its turn, after the rows before it.
        try:
            with suppress(BadInput):
                for line, cells in rows:
                    for column in columns:
                        if not self._is_plain(cells[column]):
                            try:
                                self._read(cells[column].strip())
                            except _Ambiguous as error:
                                doubt = doubt or error.locate(line)
        except BadCell as error:
            raise error.locate(line) from error

        if doubt and self.mark is None:
            raise doubt

    def read_number(self, cell: str) -> str:
        """Return a number as JSON writes it, and other text without its outer spaces.

        Raises BadCell, or BadInput for a later number that contradicts this one.
        """
        return cell.replace(",", ".") if self._is_plain(cell) else self._read(cell.strip())

    def read_integer(self, cell: str) -> str:
        """Like `read_number`, for a field in which `1.000` is more likely a thousand than a one."""
        if _PLAIN_INTEGER.fullmatch(cell):
            return cell

        cell = cell.strip()
        number = self._read(cell)
        if self._basis is _Basis.ASSUMED and "." in cell and _is_ambiguous(cell):
            raise _Ambiguous(cell)
        return number.removesuffix(".000")

    def _read(self, cell: str) -> str:
        if self.mark is None:
            return self._read_first(cell)

        number = parse_number(cell, self.mark)
        if number is None:
            if parse_number(cell, _OTHER_MARKS[self.mark]):
                raise self._refuse_other_mark(cell, self.mark)
            return cell

        if self._basis is _Basis.ASSUMED and not self._proof:
            self._check_assumption(cell)
        return number

    def _check_assumption(self, cell: str) -> None:
        """Some spreadsheets separate cells by commas in every country, and put decimal commas in quotes."""
        if _is_proof(cell):
            self._proof = cell
        elif not _is_ambiguous(cell):
            return
        elif found := self._find_proof():
            line, self._proof = found
            if not parse_number(self._proof, "."):
                raise self._refuse_other_mark(self._proof, ".").locate(line)
        elif "," in cell:
            raise _Ambiguous(cell)

        # On a pipe, a later plain number can still be the proof that "1,250" needs.
        self._is_plain = (_PLAIN_NUMBERS["."] if self._proof else _PLAIN_THOUSANDTHS).fullmatch

    def _read_first(self, cell: str) -> str:
        """Read a cell while the mark is open."""
        readings = {mark: number for mark in DECIMAL_MARKS if (number := parse_number(cell, mark))}
        if len(set(readings.values())) > 1:
            raise _Ambiguous(cell)

        if len(readings) == 1:
            self._proof = cell
            self._decide(next(iter(readings)), _Basis.PROVEN)
        return next(iter(readings.values()), cell)

    def _decide(self, mark: str, basis: _Basis) -> None:
        self.mark = mark
        self._basis = basis
        self._is_plain = _PLAIN_NUMBERS[mark].fullmatch

    def _refuse_other_mark(self, cell: str, mark: str) -> BadCell:
        problem = f"has the number {cell[:MAX_SHOWN_CHARACTERS]!r}"
        if self._basis is _Basis.PROVEN:
            proof = self._proof[:MAX_SHOWN_CHARACTERS]
            return BadCell(
                f"{problem}, but an earlier one is {proof!r}. Write all with the same decimal mark"
            )

        problem += f", but the table is read with a decimal {DECIMAL_MARKS[mark]}"
        return BadCell(problem, Remedy.DECIMAL_MARK, _OTHER_MARKS[mark])


def _is_proof(cell: str) -> bool:
    return bool(parse_number(cell, ".")) != bool(parse_number(cell, ","))


def _is_ambiguous(cell: str) -> bool:
    with_point, with_comma = parse_number(cell, "."), parse_number(cell, ",")
    return bool(with_point and with_comma) and with_point != with_comma
