"""Word the errors in the input of `produce` and `messages import`, with the option that helps."""

import click

from scalable.cli.exit_codes import USAGE
from scalable.wire.files.messages import BadInput, Remedy


class InputRefused(click.ClickException):
    """An error in the data. Unlike a UsageError, it is shown without the command's usage."""

    exit_code = USAGE

    def __init__(self, error: BadInput) -> None:
        subject = "The input" if error.line is None else f"Input {error.unit} {error.line}"
        super().__init__(f"{subject} {error.problem}. {_advise(error)}".rstrip())


def _advise(error: BadInput) -> str:
    match error.remedy, error.suggestion:
        case Remedy.ENCODING, None:
            return "Name the encoding with --encoding, such as cp1252 for a spreadsheet saved on Windows."
        case Remedy.ENCODING, encoding:
            return f"Pass --encoding {encoding}."
        case Remedy.DELIMITER, _:
            return "Choose the delimiter with --delimiter."
        case Remedy.FORMAT, "messages":
            return "To copy them, use 'messages import'. To send each line as a value, pass --format lines."
        case Remedy.FORMAT, name:
            advice = f"To send the document or its items, pass --format {name}."
            return f"{advice} To send each line, pass --format lines."
    return ""
