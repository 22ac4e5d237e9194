"""Polling with a timeout that is long enough for Spark."""

from functools import partial

from tests.support import waiting

WAIT_SECONDS = 200

wait_until = partial(waiting.wait_until, timeout_seconds=WAIT_SECONDS)
