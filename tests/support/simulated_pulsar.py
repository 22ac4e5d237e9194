"""A stand-in for Pulsar's admin API, for states and sizes that a real broker cannot reach in a test.

Its answers have the shape of those of Pulsar 5.0.2. Time passes only when a test says so.
"""

from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any

import httpx
import pytest

from scalable.domain.topics import Layout
from scalable.metadata.clock import database_now, milliseconds
from scalable.pulsar.admin import PulsarAdmin
from scalable.services.attached.clusters import attach_cluster
from scalable.services.stats.collector import collect_stats
from tests.support.attached import poll

NAMESPACE = "acme/shop"
MIRRORS = f"/admin/v2/scalable/pulsar.prod.{NAMESPACE}"
MESSAGE_BYTES = 100
POLL_SECONDS = 10
REPORT_SECONDS = 60
CLOCK_USERS = ("attached.poller", "stats.collector", "annotations")


@dataclass
class SimulatedTopic:
    """A topic whose first active segment has all the traffic. `broker` owns all segments.

    That segment also has the backlogs, unless `backlog_segment_id` names another.
    """

    layout: Layout
    broker: str = "one:8080"
    msg_rate: float = 0
    messages: int = 0
    backlogs: dict[str, int] = field(default_factory=dict)
    backlog_segment_id: int | None = None

    @property
    def _backlog_id(self) -> int:
        return (
            self.layout.active[0].segment_id if self.backlog_segment_id is None else self.backlog_segment_id
        )

    def report(self, name: str) -> dict[str, Any]:
        """Return the topic's part of its broker's stats."""
        segments: dict[int, dict[str, Any]] = {segment_id: {} for segment_id in self.layout.segments}
        segments[self.layout.active[0].segment_id] |= {
            "msgRateIn": self.msg_rate,
            "msgThroughputIn": self.msg_rate * MESSAGE_BYTES,
            "msgInCount": self.messages,
            "bytesInCount": self.messages * MESSAGE_BYTES,
            "storageSize": self.messages * MESSAGE_BYTES,
        }
        cursors = {subscription: {"msgBacklog": entries} for subscription, entries in self.backlogs.items()}
        segments[self._backlog_id]["subscriptions"] = cursors

        return {
            f"segment://{NAMESPACE}/{name}/{self.layout.get(segment_id).hash_range.hex}-{segment_id}": body
            for segment_id, body in segments.items()
        }

    def metadata(self) -> dict[str, Any]:
        return self.layout.to_json()

    def stats(self, *, is_reachable: bool) -> dict[str, Any]:
        first_id = self.layout.active[0].segment_id
        rates = {"msgRateIn": self.msg_rate, "byteRateIn": self.msg_rate * MESSAGE_BYTES}
        segments = {
            segment_id: {
                "state": segment.state.value,
                "load": rates if segment_id == first_id else {},
                "ownerBroker": self.broker if is_reachable else None,
            }
            for segment_id, segment in self.layout.segments.items()
        }
        body = {
            "autoScale": {"policy": {"splitMsgRateInThreshold": 7_000.0}},
            "layout": {"segments": segments},
        }
        if not is_reachable:
            return body

        subscriptions = {
            name: {"msgBacklog": entries, "segments": {self._backlog_id: {"msgBacklog": entries}}}
            for name, entries in self.backlogs.items()
        }
        return {**body, **rates, "storageSize": self.messages * MESSAGE_BYTES, "subscriptions": subscriptions}


class SimulatedPulsar:
    """A cluster that is attached as `prod`, with its topics in `NAMESPACE`.

    The token may read the brokers' stats once a test has set `brokers`. They are renewed once a minute.
    `versions` has the answers of the servers that do not run 5.0.2, by address. None is no answer.
    `classic_topics` has the stats of plain topics and single partitions, with None for an unloaded one.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.topics: dict[str, SimulatedTopic] = {}
        self.classic_topics: dict[str, dict[str, Any] | None] = {}
        self.partitioned_names: list[str] = []
        self.refused_paths: set[str] = set()
        self.is_down = False
        self.crashed_brokers: set[str] = set()
        self.brokers: list[str] | None = None
        self.versions: dict[str, str | None] = {}
        self.retention_minutes = -1
        self.requests: list[str] = []
        self._reports: dict[str, dict[str, Any]] = {}
        self._elapsed_seconds = 0
        self._now = database_now()

        monkeypatch.setattr(PulsarAdmin, "_send", lambda _, request, *limits: self.answer(request))
        monkeypatch.setattr("scalable.services.attached.poller.WORK_SECONDS", 600)
        for module in CLOCK_USERS:
            monkeypatch.setattr(f"scalable.services.{module}.database_now", self.now)
        attach_cluster(name="prod", admin_url="http://pulsar:8080", namespaces=[NAMESPACE])

    def now(self) -> datetime:
        return self._now

    def add(self, name: str, **fields: Any) -> SimulatedTopic:
        self.topics[name] = SimulatedTopic(Layout.initial(1, milliseconds(self._now)), **fields)
        return self.topics[name]

    def run(self, seconds: int) -> None:
        """Let time pass, with traffic, polls and measurements."""
        for _ in range(seconds // POLL_SECONDS):
            self._now += timedelta(seconds=POLL_SECONDS)
            for topic in self.topics.values():
                topic.messages += round(topic.msg_rate * POLL_SECONDS)
            if self._elapsed_seconds % REPORT_SECONDS == 0:
                self._renew_reports()
            self._elapsed_seconds += POLL_SECONDS

            poll()
            collect_stats()

    def _renew_reports(self) -> None:
        self._reports = {}
        for name, topic in self.topics.items():
            self._reports.setdefault(topic.broker, {}).update(topic.report(name))
        for name, stats in self.classic_topics.items():
            if self.brokers and stats is not None:
                self._reports.setdefault(self.brokers[0], {})[f"persistent://{NAMESPACE}/{name}"] = stats

    def answer(self, request: httpx.Request) -> httpx.Response:
        path = request.url.path.removeprefix("/admin/v2/")
        self.requests.append(path)
        if self.is_down:
            raise httpx.ConnectError("connection refused")

        if path in self.refused_paths:
            return httpx.Response(403)
        if path == "brokers":
            return httpx.Response(401) if self.brokers is None else httpx.Response(200, json=self.brokers)
        if path == "broker-stats/topics":
            segments = self._reports.get(request.url.netloc.decode(), {})
            return httpx.Response(200, json={NAMESPACE: {"0x00000000_0xffffffff": {"persistent": segments}}})
        if path == f"namespaces/{NAMESPACE}":
            return httpx.Response(200, json={})
        if path == "brokers/version":
            version = self.versions.get(request.url.netloc.decode(), "5.0.2")
            return httpx.Response(200, text=version) if version else httpx.Response(401)
        if path.endswith("/retention") and "applied" in request.url.params:
            minutes = self.retention_minutes
            return httpx.Response(200, json={"retentionTimeInMinutes": minutes, "retentionSizeInMB": -1})
        if path.endswith(("/autoScalePolicy", "/retention")):
            return httpx.Response(204)

        body = self._find(path)
        if body is None:
            return httpx.Response(404, json={"reason": "Not found"})
        return httpx.Response(200, json=body)

    def _find(self, path: str) -> Any:
        if path == f"scalable/{NAMESPACE}":
            return [f"topic://{NAMESPACE}/{name}" for name in self.topics]
        if path == f"persistent/{NAMESPACE}":
            return [f"persistent://{NAMESPACE}/{name}" for name in self.classic_topics]
        if path == f"persistent/{NAMESPACE}/partitioned":
            return [f"persistent://{NAMESPACE}/{name}" for name in self.partitioned_names]
        if path.startswith(f"persistent/{NAMESPACE}/") and path.endswith("/stats"):
            return self.classic_topics.get(path.split("/")[-2])

        name, _, resource = path.removeprefix(f"scalable/{NAMESPACE}/").partition("/")
        topic = self.topics.get(name)
        if topic and resource == "stats":
            return topic.stats(is_reachable=topic.broker not in self.crashed_brokers)
        return topic.metadata() if topic and not resource else None
