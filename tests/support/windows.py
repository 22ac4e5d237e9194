"""Run Python with the properties of its Windows build. On Windows itself, nothing is imitated."""

import sys

# Each property was confirmed with the Windows build of CPython 3.12.
IMITATION = """
import asyncio, enum, os, select, signal, stat, sys

signal.Signals = enum.IntEnum("Signals", {"CTRL_C_EVENT": 0, **signal.Signals.__members__})
del os.pread, os.fork, os.register_at_fork, signal.pthread_sigmask
del asyncio.SelectorEventLoop.add_signal_handler

def select_sockets(readers, *rest, select=select.select):
    if any(isinstance(item, int) and not stat.S_ISSOCK(os.fstat(item).st_mode) for item in readers):
        raise OSError(10038, "An operation was attempted on something that is not a socket")
    return select(readers, *rest)
select.select = select_sockets

sys.stdin.reconfigure(encoding="cp1252")
sys.stdout.reconfigure(encoding="cp1252", errors="strict", newline="\\r\\n")
sys.stderr.reconfigure(encoding="cp1252", newline="\\r\\n")
"""
# The default encoding of files cannot be replaced, so relying on it is an error instead.
STRICT_ENCODINGS = ("-X", "warn_default_encoding", "-W", "error::EncodingWarning")
CLI = "from scalable.cli.app import main; main()"


def windows_python(program: str, *arguments: str) -> list[str]:
    """Return the command line that runs a program."""
    prelude = "" if sys.platform == "win32" else IMITATION
    return [sys.executable, *STRICT_ENCODINGS, "-c", prelude + program, *arguments]
