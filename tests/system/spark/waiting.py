"""Polling with a timeout that is long enough for Spark."""

from functools import partial

from tests.support import waiting

WAIT_SECONDS = 400
"""One wait can cover the start of a driver, its executors and both queries on a busy machine."""

wait_until = partial(waiting.wait_until, timeout_seconds=WAIT_SECONDS)
