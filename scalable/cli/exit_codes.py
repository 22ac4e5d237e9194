"""Exit statuses. This module has no imports because the SIGINT handler needs it during startup."""

FAILED = 1
USAGE = 2
UNREACHABLE = 3
NO_ACCESS = 4
INTERRUPTED = 130
TERMINATED = 143
