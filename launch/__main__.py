"""Entry point that `./run` executes after it has set up the virtual environment."""

import signal
import sys

# During imports, let Ctrl-C terminate the process directly. A KeyboardInterrupt would print a traceback or be
# swallowed by a library. `./run` blocks SIGINT until this point.
if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})

from launch.commands import main  # noqa: E402  (after the signal)

sys.exit(main(sys.argv[1:]))
