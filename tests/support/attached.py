"""Helpers for tests of attached Pulsar clusters."""

from typing import Any

from scalable.metadata import attached as attached_metadata
from scalable.services.attached.poller import poll_cluster
from scalable.services.diagnosis.runs import diagnose
from scalable.services.stats.collector import collect_stats
from tests.support.problems import PROBLEMS
from tests.support.rest.client import Rest


def poll() -> None:
    """Poll every cluster once, in this thread."""
    for lease in attached_metadata.lease_due_cluster(interval_seconds=0):
        poll_cluster(lease)


def find_problems(rest: Rest) -> dict[str, Any]:
    """Measure and diagnose. Return the problems by cause, without those of this server's own services."""
    collect_stats()
    diagnose()
    return {
        problem["details"]["cause"]: problem
        for problem in rest.json(PROBLEMS)["problems"]
        if problem["kind"] != "service" or "cluster" in problem["details"]
    }
