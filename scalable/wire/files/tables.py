"""Read CSV as spreadsheets save it and as people type it. Each row becomes a JSON object.

The header decides the delimiter, and whether spaces follow it. The first rows only confirm that choice.
In a table without a header, the first row decides.
`csv.Sniffer` is not used, because its patterns can take minutes on a small file.
"""

import csv
import re
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing
from itertools import chain, compress
from typing import Any

import msgspec

from scalable.domain.schemas import Schema
from scalable.wire.files.cells import build_converters
from scalable.wire.files.lines import Text
from scalable.wire.files.messages import BadInput, InputMessage, Remedy
from scalable.wire.files.numbers import BadCell, Notation, find_first_proof, parse_number
from scalable.wire.files.remarks import Row, is_data, is_value, refuse_data, refuse_total, refuse_units
from scalable.wire.records.batch import Record

DELIMITERS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "vertical bars"}
MAX_COLUMNS = 16_384
"""As in Excel."""
SAMPLE_LINES = 30
SAMPLE_CHARACTERS = 256 * 1024
TITLE_ADVICE = "If there is a title above the header, remove it"
_EMPTY_LINE = re.compile(r'(?:[\s,;|]|"")*+')
_SEPARATING_COMMA = re.compile(r"(?<![0-9]),|,(?![0-9])")
_DELIMITER_LINE = re.compile(r'"?sep=([^"\r\n])"?\s*+')  # Excel's way to state the delimiter

type Line = tuple[int, str]
type Values = Generator[tuple[int, list[str]]]
"""Each row's line, and a cell for each column."""


class Table:
    """Reads and checks the header when it is created. Raises BadInput.

    Args:
        names: The user's names for the columns. The table then has no header, unless `has_header` is set.
        has_header: Whether the user says that the first row is the header.
    """

    def __init__(
        self,
        text: Text,
        lines: Iterator[Line],
        *,
        delimiter: str | None,
        names: Sequence[str] | None,
        has_header: bool,
        is_live: bool,
    ) -> None:
        csv.field_size_limit(2**31 - 1)  # That limit is the whole process's, so `_feed` has its own.
        self._text = text
        self._is_live = is_live
        self.decimal_mark: str | None = None
        self._is_headless = names is not None and not has_header

        first = _skip_empty(lines)
        if first and (stated := _DELIMITER_LINE.fullmatch(first[1])):
            delimiter = delimiter or stated[1]
            first = _skip_empty(lines)

        # On a pipe, the first row must be sent without a wait for others.
        live_lines = 1 if self._is_headless else 2
        sample_lines = live_lines if is_live else SAMPLE_LINES
        sample, rest = _take_sample(chain([first] if first else [], lines), sample_lines)
        if first:
            _check_header_text(text, *first)
        is_unconfirmed = names is None and not has_header
        width = None if names is None else len(names)
        self.delimiter = delimiter or _choose_delimiter(sample, width, refuses_data=is_unconfirmed)
        first_rows = _split(sample, self.delimiter)
        if is_unconfirmed:
            refuse_data(first_rows)

        self._is_spaced = _has_spaces(sample, self.delimiter)
        self._row_line = 0  # Where the current row starts, or 0 between rows.
        self._marked_line = 0  # The latest line that began with a byte order mark, as a joined file does.
        self._rows = self._read_rows(chain(sample, rest))

        if self._is_headless:
            self._header = Row(first[0] if first else 1, list(names or ()))
        else:
            self._header = Row(*next(self._rows, (1, [])))
            first_rows = first_rows[1:]
        if names is not None and first:
            first_row = first_rows[0] if self._is_headless and first_rows else self._header
            _check_names(names, first_row, has_header)
        self._lay_out(self._header.cells if names is None else names, first_rows)

        # In a single column of words, a value can be the same word as the name.
        starts_with_value = bool(first_rows) and is_value(first_rows[0].cells[0])
        self._may_repeat_name = len(self.columns) == 1 and not starts_with_value
        if len(self.columns) == 1 and names is None:
            _refuse_title(sample, [delimiter] if delimiter else list(DELIMITERS))
        # A table of one column has no delimiter that could tell where it was saved.
        self._assumes_point = self.delimiter == "," and (delimiter == "," or len(self._is_field) > 1)

    def _lay_out(self, header: Sequence[str], first_rows: list[Row]) -> None:
        """Decide which cells of a row are fields, and how many cells a row may have."""
        line = self._header.line
        if len(header) > MAX_COLUMNS:
            raise BadInput(line, f"has more than {MAX_COLUMNS:,} columns")

        names = [cell.strip() for cell in header]
        self._is_field = [bool(name) for name in names]
        if first_rows and first_rows[0].cells[0].strip():
            self._is_field[:1] = [True]  # pandas and R give their index no name.
        self.columns = list(compress(names, self._is_field))

        for name, uses in Counter(self.columns).items():
            if uses > 1:
                raise BadInput(line, f"repeats the column name {name[:100]!r}")

        # An extra empty cell can come from a stray delimiter, unless the file has one on every row.
        self._min_cells = _count_used(names)
        self._max_cells = max(len(names), min((len(row.cells) for row in first_rows), default=0))

        refuse_units([Row(row.line, self._select(row)) for row in first_rows if len(row.cells) == len(names)])

    def read_messages(
        self,
        *,
        key_field: str | None,
        schema: Schema | None,
        decimal_mark: str | None,
        read_again: Callable[[], Values] | None,
    ) -> Iterator[InputMessage]:
        """An empty key cell means no key. `read_again` gives the rows of a file that can be read twice."""
        columns = self.columns
        if columns and key_field is not None and key_field not in columns:
            problem = f"has no column {key_field!r}. The columns are {', '.join(columns)[:500]}"
            raise BadInput(self._header.line, problem, remedy=Remedy.KEY_FIELD)

        number_columns: list[int] = []

        notation = Notation(
            decimal_mark,
            assumes_point=self._assumes_point,
            find_proof=lambda: _scan(find_first_proof, read_again, number_columns),
        )
        encode = msgspec.json.Encoder().encode
        line = self._header.line
        try:
            converters = build_converters(schema, columns, notation)
            numbers = {converter.column for converter in converters if converter.reads_numbers}
            number_columns.extend(index for index, name in enumerate(columns) if name in numbers)
            if number_columns:
                if notation.mark is None:
                    _scan(notation.survey, read_again, number_columns)
                self.decimal_mark = notation.mark

            rows: Iterator[tuple[int, list[str]]] = self.read_values()
            if not self._is_live:  # To find the last row, a row must wait for the next.
                rows = refuse_total(rows, notation.possible_marks)

            for line, values in rows:
                row: dict[str, Any] = dict(zip(columns, values))  # noqa: B905 (`strict` is slow)
                key = None if key_field is None else row[key_field] or None
                if converters:
                    for name, convert, _ in converters:
                        row[name] = convert(row[name])
                yield InputMessage(line, Record(key, encode(row)))
        except BadCell as error:
            raise error.locate(line) from error

    def read_values(self) -> Values:
        plain_width = len(self.columns) if all(self._is_field) else None
        header = _fold(self._header.cells)
        starts = {"", *header}  # Only a row that starts with one of these can be a header.

        for line, cells in self._rows:
            is_header = cells[0].strip().lower() in starts and _fold(cells) == header
            if is_header and (not self._may_repeat_name or line == self._marked_line):
                raise BadInput(line, "repeats the header. Remove it, or send each of the joined files")
            yield line, cells if len(cells) == plain_width else self._select(Row(line, cells))

    def _select(self, row: Row) -> list[str]:
        """Return the cells of the named columns. The others must be empty."""
        width = len(self._is_field)
        if not self._min_cells <= len(row.cells) <= self._max_cells or _count_used(row.cells) > width:
            if self._is_headless:
                raise BadInput(row.line, f"has {len(row.cells)} fields, but {width} columns are named")
            problem = f"has {len(row.cells)} fields, but the header on line {self._header.line} has {width}"
            is_near_header = row.line <= self._header.line + 2
            raise BadInput(row.line, f"{problem}. {TITLE_ADVICE}" if is_near_header else problem)

        for column, (cell, is_field) in enumerate(zip(row.cells, self._is_field, strict=False), start=1):
            if not is_field and cell.strip():
                problem = f"has a value in column {column}, which has no name on line {self._header.line}"
                raise BadInput(row.line, f"{problem}. {TITLE_ADVICE}")
        return list(compress(row.cells, self._is_field))

    def _read_rows(self, lines: Iterator[Line]) -> Iterator[tuple[int, list[str]]]:
        """Yield the rows that are not empty, each with the number of the line on which it starts."""
        reader = csv.reader(
            self._feed(lines), delimiter=self.delimiter, skipinitialspace=self._is_spaced, strict=True
        )
        try:
            for cells in reader:
                line, self._row_line = self._row_line, 0
                if cells and (cells[0].strip() or "".join(cells).strip()):
                    yield line, cells
        except csv.Error as error:
            reason = "a quote is not closed" if "end of data" in str(error) else error
            raise BadInput(self._row_line, f"is not valid CSV: {reason}") from error

    def _feed(self, lines: Iterator[Line]) -> Iterator[str]:
        """Pass on the lines, and note where each row starts. Quoted cells can span lines."""
        row_size = 0
        max_bytes = self._text.max_record_bytes
        for number, line in lines:
            if not line.isascii():
                self._text.check(number, line)
                if line[0] == "\ufeff" and not self._row_line:
                    line = line[1:]
                    self._marked_line = number

            if self._row_line:
                row_size += len(line)
            else:
                self._row_line = number
                row_size = len(line)
            if row_size > max_bytes:
                problem = f"begins a row of more than {max_bytes:,} bytes"
                raise BadInput(self._row_line, f"{problem}. Look for a quote that is not closed")
            yield line


def _scan[T](
    search: Callable[[Values, list[int]], T], read_again: Callable[[], Values] | None, columns: list[int]
) -> T | None:
    """Search these columns of the whole table. Return None for a pipe, which can be read only once."""
    if read_again is None:
        return None
    with closing(read_again()) as rows:
        return search(rows, columns)


def _skip_empty(lines: Iterator[Line]) -> Line | None:
    return next((entry for entry in lines if not _EMPTY_LINE.fullmatch(entry[1])), None)


def _take_sample(lines: Iterator[Line], count: int) -> tuple[list[Line], Iterator[Line]]:
    """Return the first lines, and the rest. An error among them waits until the rows before it are read."""
    sample: list[Line] = []
    size = 0
    try:
        for number, line in lines:
            sample.append((number, line))
            size += len(line)
            count -= bool(line.strip())
            if not count or size > SAMPLE_CHARACTERS:
                break
    except BadInput as error:
        return sample, _fail(error)
    return sample, lines


def _fail(error: BadInput) -> Iterator[Line]:
    yield from ()
    raise error


def _split(sample: list[Line], delimiter: str) -> list[Row]:
    """Return the sample's rows that are not empty. Bad quotes are left for the real reading to report."""
    lines = (line for _, line in sample)
    reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=_has_spaces(sample, delimiter))

    rows = []
    start = 0
    for cells in reader:
        if "".join(cells).strip():
            rows.append(Row(sample[start][0], cells))
        start = reader.line_num
    return rows


def _has_spaces(sample: list[Line], delimiter: str) -> bool:
    """Return whether a space follows each delimiter of the header. If not, a cell's spaces are its own."""
    if not sample or delimiter == " ":
        return False

    outside_quotes = "x".join(sample[0][1].split('"')[::2]).rstrip(f"{delimiter} \r\n")
    return 0 < outside_quotes.count(delimiter) == outside_quotes.count(f"{delimiter} ")


def _count_used(cells: list[str]) -> int:
    """Return the number of cells up to the last one that is not empty."""
    count = len(cells)
    while count and not cells[count - 1].strip():
        count -= 1
    return count


def _fold(cells: Sequence[str]) -> list[str]:
    """Return a header's names, whatever their order, case and padding."""
    return sorted(name.lower() for name in map(str.strip, cells) if name)


def _check_names(names: Sequence[str], first: Row, has_header: bool) -> None:
    """Refuse the user's names unless they fit the first row."""
    if not _count_used(first.cells) <= len(names) <= len(first.cells):
        problem = f"has {len(first.cells)} fields, but the number of column names is {len(names)}"
        if len(names) == 1:
            raise BadInput(first.line, f"{problem}. Separate the names by commas", remedy=Remedy.DELIMITER)
        raise BadInput(first.line, problem)

    repeated = set(_fold(names)) & set(_fold(first.cells))
    if not has_header and 2 * len(repeated) > len(names):
        raise BadInput(first.line, "has the names of the columns, as a header does", remedy=Remedy.HEADER)


def _check_header_text(text: Text, number: int, line: str) -> None:
    text.check(number, line)
    if "\0" in line:
        raise BadInput(number, "has zero bytes, as UTF-16 text does", remedy=Remedy.ENCODING)


def _choose_delimiter(sample: list[Line], width: int | None, *, refuses_data: bool) -> str:
    """Return the one delimiter that splits the first row, into `width` cells if that is known.

    A table with a single column has commas.
    """
    tables = {delimiter: _split(sample, delimiter) for delimiter in DELIMITERS}
    candidates = [delimiter for delimiter, rows in tables.items() if rows and len(rows[0].cells) > 1]

    fitting = [delimiter for delimiter in candidates if len(tables[delimiter][0].cells) == width]
    # Decimal commas can fit too few names by chance, as two names fit `lamp;12,50;3`.
    if fitting != [","] or _SEPARATING_COMMA.search(sample[0][1]):
        candidates = fitting or candidates

    # A wrong delimiter cuts quoted names apart, or gives rows of other lengths than the header.
    whole = [delimiter for delimiter in candidates if '"' not in "".join(tables[delimiter][0].cells)]
    candidates = whole or candidates
    even = [
        delimiter for delimiter in candidates if len({len(row.cells) for row in tables[delimiter][:2]}) == 1
    ]
    candidates = even or candidates

    if len(candidates) > 1:
        if refuses_data and all(is_data(tables[delimiter]) for delimiter in candidates):
            refuse_data(tables[candidates[0]])
        names = " or by ".join(DELIMITERS[delimiter] for delimiter in candidates)
        raise BadInput(sample[0][0], f"could be separated by {names}", remedy=Remedy.DELIMITER)
    return candidates[0] if candidates else ","


def _refuse_title(sample: list[Line], delimiters: list[str]) -> None:
    """Refuse a header of one name if a later row has more cells, because that row may be the real header."""
    for delimiter in delimiters:
        rows = _split(sample, delimiter)
        for line, cells in rows[1:]:
            if sum(bool(cell.strip()) for cell in cells) > 1:
                problem = f"names one column, but line {line} has {len(cells)}"
                if delimiter == "," and _has_decimal_commas(rows[1:]):
                    problem += ". If its comma is a decimal mark, the delimiter is a semicolon"
                    raise BadInput(rows[0].line, problem, remedy=Remedy.DELIMITER, suggestion=";")

                remedy = None if len(delimiters) == 1 or delimiter == "," else Remedy.DELIMITER
                raise BadInput(rows[0].line, f"{problem}. {TITLE_ADVICE}", remedy=remedy)


def _has_decimal_commas(rows: list[Row]) -> bool:
    return all(parse_number(",".join(row.cells).strip(), ",") for row in rows)
