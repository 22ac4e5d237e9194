"""Run the diagnosis on made-up findings, at a time that the test chooses."""

from typing import Any

import pytest

from scalable.domain.diagnosis.problems import Finding, Resource
from scalable.metadata.clock import database_now, milliseconds, to_datetime
from scalable.models import Topic
from scalable.services.diagnosis import runs

PROBLEMS = "/admin/v2/scalable-problems"


def finding(path: str, cause: str = "no_consumers", **fields: Any) -> Finding:
    """Return the lag of `billing`, unless `fields` say otherwise. An empty path is the cluster."""
    tenant, namespace, name = [*path.split("/"), "", ""][:3]
    topic = Topic.objects.filter(namespace__tenant=tenant, namespace__name=namespace, name=name).first()
    resource = Resource(tenant, namespace, name, topic.pk if topic else None)
    lag = Finding("lag", "warning", resource, "It lags.", "Add consumers.", {"cause": cause}, "billing")
    return lag._replace(**fields)


class Runs:
    """Stores findings as a run of the diagnosis does. Times are in seconds after `start_ms`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, seconds_ago: float = 0) -> None:
        self.start_ms = milliseconds(database_now()) - round(seconds_ago * 1000)
        self._monkeypatch = monkeypatch

    def find(self, *findings: Finding, at_seconds: float | None = None) -> None:
        now = database_now() if at_seconds is None else to_datetime(self.start_ms + round(at_seconds * 1000))
        with self._monkeypatch.context() as patch:
            patch.setattr(runs, "database_now", lambda: now)
            patch.setattr(runs, "find_topic_problems", lambda **_: findings)
            patch.setattr(runs, "find_service_problems", lambda _: ())
            runs.diagnose()
