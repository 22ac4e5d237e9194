"""Handle standard streams that are closed or point to a full disk."""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, TextIO

if TYPE_CHECKING:
    from typing_extensions import Buffer


class OutputFailed(OSError):
    """Writing to stdout failed."""


class CheckedStdout(io.TextIOWrapper):
    """Raises OutputFailed, so that stdout errors can be distinguished from other I/O errors."""

    def write(self, text: str) -> int:
        with _as_output_failure():
            return super().write(text)

    def flush(self) -> None:
        with _as_output_failure():
            super().flush()


class BestEffortStderr(io.FileIO):
    """Ignores write errors, because there is nowhere left to report them."""

    def write(self, data: Buffer, /) -> int:
        with suppress(OSError):
            if (written := super().write(data)) is not None:
                return written
        return memoryview(data).nbytes


@contextmanager
def _as_output_failure() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise OutputFailed(error.errno, error.strerror) from error


def wrap_streams() -> None:
    """Wrap the standard streams. If closed, stdin is empty, stdout fails and stderr discards."""
    if sys.stdin is None:
        sys.stdin = os.fdopen(os.open(os.devnull, os.O_RDONLY))
    sys.stdout = _wrap_stdout(sys.stdout)
    sys.stderr = _wrap_stderr(sys.stderr)

    # shutil.get_terminal_size() uses sys.__stdout__, and the original stream is now detached.
    for name in ("stdout", "stderr"):
        setattr(sys, f"__{name}__", getattr(sys, name))


def _wrap_stdout(stream: TextIO | None) -> CheckedStdout:
    if stream is None:
        stream = os.fdopen(os.open(os.devnull, os.O_RDONLY), "w")
    assert isinstance(stream, io.TextIOWrapper)

    # These are read first, because the stream cannot be used after `detach`.
    encoding = stream.encoding
    errors = stream.errors
    line_buffering = stream.line_buffering
    write_through = stream.write_through
    return CheckedStdout(
        stream.detach(),
        encoding=encoding,
        errors=errors,
        line_buffering=line_buffering,
        write_through=write_through,
    )


def _wrap_stderr(stream: TextIO | None) -> TextIO:
    descriptor = os.open(os.devnull, os.O_WRONLY) if stream is None else stream.fileno()
    file = io.BufferedWriter(BestEffortStderr(descriptor, "wb", closefd=False))
    encoding = None if stream is None else stream.encoding
    return io.TextIOWrapper(file, encoding=encoding, errors="backslashreplace", line_buffering=True)


def drop_unwritten() -> None:
    """Discard unwritable output. Otherwise Python prints an error when it flushes at exit."""
    try:
        sys.stdout.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
