"""Word the errors in the input of `produce` and `messages import`, with the option that helps."""

import click

from scalable.cli.exit_codes import USAGE
from scalable.wire.files.messages import BadInput, Remedy

ADVICE: dict[Remedy | None, str] = {
    Remedy.COLUMNS: "Name the columns with --columns. If the first row is a header, pass --header.",
    Remedy.DECIMAL_MARK: 'Choose the decimal mark with --decimal-mark "." or --decimal-mark ",".',
    Remedy.DELIMITER: "Choose the delimiter with --delimiter.",
    Remedy.ENCODING: "Name the encoding with --encoding, such as cp1252 for a spreadsheet saved on Windows.",
    Remedy.HEADER: "If the first row is a header, pass --header.",
}
"""For an error that suggests no value."""


class InputRefused(click.ClickException):
    """An error in the data. Unlike a UsageError, it is shown without the command's usage."""

    exit_code = USAGE

    def __init__(self, error: BadInput) -> None:
        subject = "The input" if error.line is None else f"Input {error.unit} {error.line}"
        super().__init__(f"{subject} {error.problem}. {_advise(error)}".rstrip())


def _advise(error: BadInput) -> str:
    match error.remedy, error.suggestion:
        case Remedy.ENCODING, str(encoding):
            return f"Pass --encoding {encoding}."
        case Remedy.DELIMITER, str(delimiter):
            return f'Pass --delimiter "{delimiter}".'
        case Remedy.DECIMAL_MARK, str(mark):
            return f'If all numbers are written like this one, pass --decimal-mark "{mark}".'
        case Remedy.FORMAT, "messages":
            return "To copy them, use 'messages import'. To send each line as a value, pass --format lines."
        case Remedy.FORMAT, name:
            advice = f"To send the document or its items, pass --format {name}."
            return f"{advice} To send each line, pass --format lines."
    return ADVICE.get(error.remedy, "")
