"""The time budget of the retention task."""

import os
import subprocess
import sys

import pytest

from tests.support.paths import ROOT

SCRIPT = """
import django
from tasks.app import app
django.setup()
from scalable.services import payload_tables, retention
from tasks import jobs
worked = []
retention.sweep_due_topics = lambda *, seconds: worked.append(seconds)
payload_tables.sweep = lambda *, seconds: None
jobs.sweep_retention()
print(*worked, app.conf.beat_schedule["sweep-retention"]["schedule"])
"""


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("sweep_seconds", [0.01, 0.5, 4.5, 30.0])
def test_time_budget_is_shorter_than_tick_interval(sweep_seconds: float) -> None:
    environment = {**os.environ, "SCALABLE_RETENTION_SWEEP_SECONDS": str(sweep_seconds)}
    run = subprocess.run(
        [sys.executable, "-c", SCRIPT], env=environment, cwd=ROOT, capture_output=True, text=True, check=True
    )
    budget, interval = map(float, run.stdout.split())
    assert interval / 2 < budget < interval <= sweep_seconds
