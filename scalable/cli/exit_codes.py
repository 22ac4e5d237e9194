"""Exit statuses. This module has no imports because the SIGINT handler needs it during startup."""

FAILED = 1
"""The server rejected the request, a Spark job did not succeed, or local I/O failed (code `failed`)."""
USAGE = 2
"""Invalid arguments or input (code `usage`)."""
UNREACHABLE = 3
"""No node is reachable (code `unreachable`)."""
NO_ACCESS = 4
"""The token is missing or invalid, or its role lacks a permission."""
DIFFERENT = 5
"""`config plan` found differences."""
INTERRUPTED = 130
"""Interrupted, or a confirmation was declined."""
TERMINATED = 143
"""Stopped by SIGTERM. For `produce` and `messages import`, the server confirmed the messages read so far."""
