"""The cause of a queue's lag."""

from dataclasses import replace

import pytest

from scalable.domain.subscriptions.lag import Lag, QueueProgress
from scalable.domain.subscriptions.queue_jobs import QueueJobs

NOW_MS = 1_000_000
LAG = Lag(
    lag_ms=90_000,
    threshold_ms=30_000,
    backlog=1,
    consumers=2,
    suggested_consumers=2,
    capacity=0,
    clears_in_seconds=None,
    is_queue=True,
)
RUNNING = QueueJobs(0, 7, 8, 7, "running", NOW_MS, 1, "w\tab", NOW_MS - 90_000, False, False, None)
LATE = RUNNING._replace(state="ready", due_at_ms=NOW_MS - 90_000, attempts=0, claimant=None)
HUNG = QueueProgress(RUNNING, claimed=1, ready=None, retrying=0)
IDLE = HUNG._replace(running=None, claimed=0)
BEHIND = replace(LAG, suggested_consumers=9, capacity=1 / 120)


def explain(lag, first, second=None):
    """Look twice, 40 seconds apart."""
    watch = lag.explain_queue(first, previous=None, now_ms=NOW_MS - 40_000).watch
    return lag.update(lag.explain_queue(second or first, previous=watch, now_ms=NOW_MS))


@pytest.mark.parametrize(
    ("lag", "queue", "cause"),
    [
        (LAG, HUNG, "stuck_message"),
        (LAG, HUNG._replace(running=RUNNING._replace(claimed_at_ms=None)), "stuck_message"),
        (replace(LAG, rate_limit=5), HUNG, "stuck_message"),
        (replace(LAG, rate_limit=5), IDLE._replace(ready=LATE), "rate_limit"),
        (replace(BEHIND, capacity=10), HUNG._replace(ready=LATE), "stuck_message"),
        (BEHIND, HUNG._replace(ready=LATE), "too_few_consumers"),  # Its jobs take two minutes.
        (LAG, HUNG._replace(claimed=0), "slow_consumers"),
        (LAG, IDLE._replace(ready=LATE, retrying=500), "failing_jobs"),
        (replace(LAG, clears_in_seconds=60), IDLE._replace(ready=LATE, retrying=500), "catching_up"),
        (LAG, IDLE._replace(ready=LATE._replace(attempts=3)), "failing_message"),
        (LAG, IDLE._replace(running=RUNNING._replace(claimant=None, is_reserved=True)), "open_transaction"),
    ],
)
def test_cause(lag, queue, cause):
    assert explain(lag, queue).cause == cause


def test_consumer_that_works_through_its_prefetched_jobs_is_not_stuck():
    assert explain(LAG, HUNG, HUNG._replace(running=RUNNING._replace(first=8))).cause == "slow_consumers"
