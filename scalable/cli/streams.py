"""Write the same bytes on every system, and handle standard streams that are closed or on a full disk."""

import errno
import io
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO, TYPE_CHECKING, TextIO

if TYPE_CHECKING:
    from collections.abc import Buffer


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
        # Windows reports a pipe without a reader as an invalid argument. Click ends silently only on EPIPE.
        is_broken_pipe = sys.platform == "win32" and error.errno == errno.EINVAL
        raise OutputFailed(errno.EPIPE if is_broken_pipe else error.errno, error.strerror) from error


def wrap_streams() -> None:
    """Wrap the standard streams. If closed, stdin is empty, stdout fails and stderr discards."""
    if sys.stdin is None:
        sys.stdin = os.fdopen(os.open(os.devnull, os.O_RDONLY), encoding="utf-8")
    sys.stdout = _wrap_stdout(sys.stdout)
    sys.stderr = _wrap_stderr(sys.stderr)

    # shutil.get_terminal_size() uses sys.__stdout__, and the original stream is now detached.
    for name in ("stdout", "stderr"):
        setattr(sys, f"__{name}__", getattr(sys, name))


def _wrap_stdout(stream: TextIO | None) -> CheckedStdout:
    if stream is None:
        stream = os.fdopen(os.open(os.devnull, os.O_RDONLY), "w", encoding="utf-8")
    assert isinstance(stream, io.TextIOWrapper)

    # These are read first, because the stream cannot be used after `detach`.
    encoding = _choose_encoding(stream)
    line_buffering = stream.line_buffering
    write_through = stream.write_through
    return CheckedStdout(
        stream.detach(),
        encoding=encoding,
        errors="backslashreplace",
        newline="\n",
        line_buffering=line_buffering,
        write_through=write_through,
    )


def _wrap_stderr(stream: TextIO | None) -> TextIO:
    if sys.platform == "win32" and stream is not None and stream.isatty():
        return stream  # Through its descriptor, a Windows console would not read the bytes as UTF-8.

    descriptor = os.open(os.devnull, os.O_WRONLY) if stream is None else stream.fileno()
    file = io.BufferedWriter(BestEffortStderr(descriptor, "wb", closefd=False))
    return io.TextIOWrapper(
        file, encoding=_choose_encoding(stream), errors="backslashreplace", newline="\n", line_buffering=True
    )


def _choose_encoding(stream: TextIO | None) -> str:
    """Only a terminal keeps its own encoding. For a file or a pipe, Windows would use a legacy code page."""
    return stream.encoding if stream is not None and stream.isatty() else "utf-8"


def get_file_mode(stream: IO[str]) -> int:
    """Return the `st_mode`, which tells a file from a pipe. It is 0 for a stream that only Python knows."""
    try:
        return os.fstat(stream.fileno()).st_mode
    except OSError:
        return 0


def drop_unwritten() -> None:
    """Discard unwritable output. Otherwise Python prints an error when it flushes at exit."""
    try:
        sys.stdout.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
