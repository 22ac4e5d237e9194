"""Fill the console's page "Capacity and usage" after the demo, instead of waiting for the nightly job."""

import os
import time

from launch.data_directory import RunningServices
from launch.supervisor import Report
from scalable.client import Admin, ConnectionLost
from scalable.domain.errors import ScalableError
from scalable.locations import HISTORY, list_names, storage_location

POLL_SECONDS = 2.0
TIMEOUT_SECONDS = 600.0


def request_load_report(services: RunningServices, report: Report) -> None:
    """Start today's report once the load history includes the demo. A failure is only printed."""
    storage = storage_location({**os.environ, "SCALABLE_DATA_DIR": str(services.data_directory)})
    try:
        with Admin(services.urls, services.admin_token) as admin:
            day = admin.list_daily_reports()["today"]
            time.sleep(60 - time.time() % 60)  # Spark adds a minute to the history when it is over.
            _wait_for_new_file(f"{storage}/{HISTORY}/day={day}")
            admin.start_job("daily_report", {"day": day})
    except (ScalableError, ConnectionLost, OSError) as error:
        report(f"could not create today's load report: {error}")
    else:
        report("creating today's report for the console's page Capacity and usage")


def _wait_for_new_file(location: str) -> None:
    known, deadline = set(list_names(location)), time.monotonic() + TIMEOUT_SECONDS
    while known.issuperset(list_names(location)):
        if time.monotonic() > deadline:
            raise TimeoutError("Spark has recorded no load; see the load reporter's log")
        time.sleep(POLL_SECONDS)
