"""Polling with timeouts that are long enough for Spark."""

import time
from collections.abc import Callable

WAIT_SECONDS = 200
POLL_SECONDS = 0.1


def wait_for(condition: Callable[[], bool], what: str, *, seconds: float = WAIT_SECONDS) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"Timed out after {seconds} s waiting for {what}"
        time.sleep(POLL_SECONDS)
