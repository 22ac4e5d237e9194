"""Entry point of the `scalable-topics` console script."""

import gc
import os
import signal
import sys

from scalable.cli.exit_codes import INTERRUPTED, TERMINATED


def main() -> None:
    """Run the CLI. Ctrl-C exits without a traceback at any point."""
    # If the parent process ignores SIGINT, keep ignoring it.
    interruptible = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if interruptible:
        signal.signal(signal.SIGINT, _exit_interrupted)

    # Linux drops a signal to a container's first process, unless that has a handler for it.
    if os.getpid() == 1 and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _exit_terminated)

    gc.set_threshold(100_000)  # Modules and batches of messages are many objects, but little garbage.

    # httpx imports its own command line, with Pygments, unless that import fails.
    sys.modules["httpx._main"] = None  # type: ignore[assignment]

    from scalable.cli.root import load_command, run  # Slow, so imported after the handler is set.
    from scalable.cli.streams import drop_unwritten, wrap_streams

    load_command(sys.argv[1:])

    wrap_streams()
    try:
        if interruptible:
            signal.signal(signal.SIGINT, signal.default_int_handler)
        status = run(sys.argv[1:])
    except KeyboardInterrupt:
        status = INTERRUPTED

    if interruptible:
        signal.signal(signal.SIGINT, _exit_interrupted)
    drop_unwritten()
    gc.freeze()  # Otherwise the interpreter's exit would scan all modules.
    sys.exit(status)


def _exit_interrupted(*_: object) -> None:
    """Exit without raising, because an import could print or swallow KeyboardInterrupt."""
    os._exit(INTERRUPTED)


def _exit_terminated(*_: object) -> None:
    os._exit(TERMINATED)
