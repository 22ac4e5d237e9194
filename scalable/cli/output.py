"""Print results and errors as text or JSON."""

import json
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

import click
from rich.console import Console, RenderableType
from rich.table import Table
from rich.text import Text

from scalable.cli.exit_codes import FAILED, NO_ACCESS, UNREACHABLE, USAGE
from scalable.cli.terminal import escape_for, escaping
from scalable.client import ConnectionLost
from scalable.domain.errors import Forbidden, ScalableError, Unauthenticated
from scalable.wire import rest

if TYPE_CHECKING:
    from rich.progress import Progress

# Output

PIPE_WIDTH = 240
"""Line width when stdout is not a terminal, wide enough to avoid wrapping."""
_EVENT_ENCODER = json.JSONEncoder(ensure_ascii=False)


class Output:
    """Prints command results. With `as_json`, a result is one JSON document and an event is one line."""

    def __init__(self, *, as_json: bool) -> None:
        self.as_json = as_json
        self.console = Console(width=None if sys.stdout.isatty() else PIPE_WIDTH, highlight=False)

    def document(self, body: Any) -> None:
        """Print a single result."""
        if self.as_json:
            _echo(json.dumps(body, indent=2, ensure_ascii=False))
        elif isinstance(body, Mapping):
            self.render(_fields(body))
        else:
            self.render(_text(_cell(body)))

    def rows(self, rows: Sequence[Mapping[str, Any]], columns: Sequence[str], *, empty: str) -> None:
        """Print a table of `columns`. JSON output includes all fields."""
        if self.as_json:
            self.document(list(rows))
        elif rows:
            self.render(_table(rows, columns))
        else:
            self.note(empty)

    def render(self, renderable: RenderableType) -> None:
        """Print a Rich renderable, without trailing spaces if stdout is not a terminal."""
        if self.console.is_terminal:
            self.console.print(renderable)
            return

        with self.console.capture() as capture:
            self.console.print(renderable)
        _echo("\n".join(line.rstrip() for line in capture.get().splitlines()))

    def names(self, names: Iterable[str]) -> None:
        """Print one name per line."""
        if self.as_json:
            self.document(list(names))
        else:
            for name in names:
                _echo(name)

    def event(self, body: Mapping[str, Any], line: str) -> None:
        """Print one item of a stream and flush."""
        _echo(json.dumps(body, ensure_ascii=False) if self.as_json else line)
        sys.stdout.flush()

    def events[T](
        self, items: Iterable[T], to_json: Callable[[T], object], to_line: Callable[[T], str]
    ) -> int:
        """Print several items of a stream with one write, flush, and return the number of characters."""
        lines = map(_EVENT_ENCODER.encode, map(to_json, items)) if self.as_json else map(to_line, items)
        text = "\n".join(lines)
        _echo(text)
        sys.stdout.flush()
        return len(text) + 1

    def done(self, message: str, **fields: Any) -> None:
        """Confirm a successful change."""
        if self.as_json:
            self.document({"done": True, **fields})
        else:
            self.note(message)

    def warn(self, message: str) -> None:
        """Print a warning to stderr, in JSON mode too."""
        _echo(json.dumps({"warning": message}) if self.as_json else f"warning: {message}", err=True)

    def note(self, message: str) -> None:
        """Print a status message to stderr, except in JSON mode."""
        if not self.as_json:
            _echo(message, err=True)

    def note_flags(self, *bodies: rest.FigureFlags) -> None:
        """Say how to read figures that come from an attached Pulsar cluster."""
        if any(body.get("backlogInEntries") for body in bodies):
            self.note("Backlogs in Pulsar count entries, each of which can be a batch of messages.")
        if any(body.get("backlogKnown") is False for body in bodies):
            self.note("A subscription lacks a cursor in Pulsar, so its backlog is unknown or incomplete.")
        if any(body.get("lagExact") is False for body in bodies):
            self.note("Pulsar gives no age for some backlogs. Their lag is a lower bound.")
        if any(body.get("stale") for body in bodies):
            self.note("Some data from Pulsar is stale. Its figures are unknown, or the last known ones.")


def _echo(text: str, *, err: bool = False) -> None:
    click.echo(escape_for(sys.stderr if err else sys.stdout, text), err=err)


def _text(text: str) -> Text:
    return Text(escape_for(sys.stdout, text))


def progress_bar(*, quiet: bool) -> Progress:
    """Return a bar that appears on stderr if that is a terminal."""
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    console = Console(stderr=True)
    return Progress(*columns, console=console, transient=True, disable=quiet or not console.is_terminal)


def report_error(error: ScalableError | ConnectionLost, *, as_json: bool) -> int:
    """Print a server or connection error to stderr and return the exit status."""
    body = error.to_json() if isinstance(error, ScalableError) else _unreachable(error)
    if body["hint"] == Unauthenticated.hint_template:  # It names HTTP headers, which the CLI sets itself.
        body["hint"] = "Set SCALABLE_TOKEN to a valid token, or pass --token-file."

    if as_json:
        _print_json_error(body)
    else:
        _echo(f"error: {body['reason']} [{body['code']}]", err=True)
        if body["hint"]:
            _echo(f"hint: {body['hint']}", err=True)

    if isinstance(error, ConnectionLost):
        return UNREACHABLE
    return NO_ACCESS if isinstance(error, Unauthenticated | Forbidden) else FAILED


def report_click_error(error: click.ClickException, *, as_json: bool) -> int:
    """Print a usage or local I/O error to stderr and return the exit status."""
    if not as_json:
        error.show(escaping(sys.stderr))
        return error.exit_code

    context = error.ctx if isinstance(error, click.UsageError) else None
    _print_json_error(
        {
            "code": "usage" if error.exit_code == USAGE else "failed",
            "reason": error.format_message(),
            "fields": {},
            "hint": f"Run '{context.command_path} --help' for usage." if context else "",
        }
    )
    return error.exit_code


def _print_json_error(body: Mapping[str, Any]) -> None:
    _echo(json.dumps(body, ensure_ascii=False), err=True)


def _unreachable(error: ConnectionLost) -> dict[str, Any]:
    return {
        "code": "unreachable",
        "reason": f"Cannot reach the server: {error}",
        "fields": {},
        "hint": "Check that the server is running and that --url or SCALABLE_URL is correct. "
        "For HTTPS, also check SCALABLE_TLS_CA, SCALABLE_TLS_CERT and SCALABLE_TLS_KEY.",
    }


def _table(rows: Sequence[Mapping[str, Any]], columns: Sequence[str]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in columns:
        table.add_column(column, overflow="fold")
    for row in rows:
        table.add_row(*(_text(_cell(row.get(column))) for column in columns))
    return table


def _fields(body: Mapping[str, Any]) -> Table:
    table = Table(box=None, show_header=False, pad_edge=False)
    table.add_column(style="bold")
    table.add_column(overflow="fold")
    for key, value in body.items():
        table.add_row(_text(str(key)), _text(_cell(value)))
    return table


def _cell(value: Any) -> str:
    """Format a table cell, with one line per nested object."""
    if isinstance(value, Mapping):
        members = list(value.values())
        texts = [f"{key}: {_cell(member)}" for key, member in value.items()]
    elif isinstance(value, list | tuple):
        members = list(value)
        texts = [_cell(member) for member in members]
    else:
        return _scalar(value)

    has_nested_objects = any(isinstance(member, Mapping) for member in members)
    separator = "\n" if has_nested_objects else ", "
    return separator.join(texts) or "-"


def _scalar(value: Any) -> str:
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{value:.3f}".rstrip("0").rstrip(".")
    return str(value)


def format_timestamp(milliseconds: int | None) -> str | None:
    """Format Unix milliseconds as an ISO 8601 time in UTC."""
    if milliseconds is None:
        return None
    return datetime.fromtimestamp(milliseconds / 1000, tz=UTC).isoformat(timespec="seconds")


def format_range(
    segment: rest.Segment | rest.SegmentNode | rest.PlannedSegment | rest.LoadMapRow,
) -> str:
    return format_hashes(segment["hashRange"])


def format_hashes(hashes: rest.HashRange) -> str:
    return "{start:04x}-{end:04x}".format(**hashes)


def lineage_row(node: rest.SegmentNode, parents: list[int]) -> dict[str, Any]:
    sealed_at_ms = node["sealedAtMs"]
    return {
        "segment": node["segmentId"],
        "state": node["state"],
        "range": format_range(node),
        "parents": ",".join(map(str, parents)),
        "created epoch": node["createdAtEpoch"],
        "sealed": format_timestamp(sealed_at_ms if sealed_at_ms >= 0 else None),
        "pruned": format_timestamp(node["prunedAtMs"]),
        "end offset": node["endOffset"],
    }


# Write files with mode 0600


@contextmanager
def private_file(path: str) -> Iterator[IO[str]]:
    """Create a file for writing. Raises UsageError if it exists or cannot be created.

    The file is deleted if the block raises, so that no partial output remains.
    """
    try:
        file = _create_private(path)
    except OSError as error:
        raise click.UsageError(f"Cannot create {path}: {error.strerror}") from error

    try:
        with file:
            yield file
    except BaseException:
        Path(path).unlink()
        raise


def replace_private_file(path: str, content: str) -> None:
    """Replace a file atomically. Raises ClickException on failure."""
    temporary = Path(path).with_name(f".{Path(path).name}.{os.getpid()}")
    try:
        with _create_private(temporary) as file:
            file.write(content)
        temporary.replace(path)
    except OSError as error:
        temporary.unlink(missing_ok=True)
        raise click.ClickException(f"Cannot write {path}: {error.strerror}") from error


def _create_private(path: str | Path) -> IO[str]:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    return os.fdopen(descriptor, "w", encoding="utf-8", newline="\n")
