"""Wait for changes made by another process."""

import time
from collections.abc import Callable

LIMIT_SECONDS = 120
PAUSE_SECONDS = 0.05


def until(condition: Callable[[], bool], *, what: str) -> None:
    """Poll until the condition is true. `what` describes it in the timeout error."""
    deadline = time.monotonic() + LIMIT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"Timed out after {LIMIT_SECONDS} s waiting for {what}.")
        time.sleep(PAUSE_SECONDS)
