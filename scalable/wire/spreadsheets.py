"""CSV that is safe to open in a spreadsheet."""

import csv
import re
from collections.abc import Iterable, Sequence
from io import StringIO

_FORMULA = re.compile(r"\s*[=+\-@\uff1d\uff0b\uff0d\uff20]|[\t\r\n]")
_NEGATIVE_NUMBER = re.compile(r"-([0-9]++([.,][0-9]++)?|\.[0-9]++)([eE][+-]?[0-9]++)?")


def defuse(text: str) -> str:
    """Keep a spreadsheet from running a user's text as a formula. A negative number is none."""
    return f"'{text}" if _FORMULA.match(text) and not _NEGATIVE_NUMBER.fullmatch(text) else text


def encode_csv(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> bytes:
    """Encode a table. None becomes an empty cell, and a negative number stays a number."""
    file = StringIO()
    writer = csv.writer(file, quoting=csv.QUOTE_NONNUMERIC)
    writer.writerow(columns)
    for row in rows:
        writer.writerow(defuse(cell) if isinstance(cell, str) else cell for cell in row)

    # Without the byte order mark, Excel does not read the file as UTF-8.
    return file.getvalue().encode("utf-8-sig")
