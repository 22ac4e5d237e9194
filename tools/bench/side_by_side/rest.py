"""Call and time the REST requests that Apache Pulsar and Scalable Topics serve at the same paths."""

import json
import time
from collections import defaultdict
from collections.abc import Mapping
from contextlib import closing
from http.client import HTTPConnection
from statistics import median
from urllib.parse import urlsplit
from uuid import uuid4

LIFE_CYCLE = (
    ("create", "PUT", "?numInitialSegments=2"),
    ("subscribe", "PUT", "/subscriptions/bench"),
    ("get", "GET", ""),
    ("stats", "GET", "/stats"),
    ("split", "POST", "/split/0"),
    ("merge", "POST", "/merge/2/3"),
    ("delete", "DELETE", "?force=true"),
)


class RestApi:
    """An admin API, called with `http.client` because that adds the least time of its own."""

    def __init__(self, url: str, headers: Mapping[str, str]) -> None:
        self._connection = HTTPConnection(urlsplit(url).netloc, timeout=120)
        self._headers = {"Content-Type": "application/json", **headers}

    def call(self, method: str, path: str, body: object = None) -> bytes:
        with closing(self._connection):
            return self._request(method, path, None if body is None else json.dumps(body))

    def time_life_cycles(self, topics: int) -> dict[str, float]:
        """Take topics from creation to deletion, and return the median milliseconds of each step."""
        durations = defaultdict(list)
        with closing(self._connection):
            self._connection.connect()
            for _ in range(topics):
                topic = f"scalable/public/default/rest-{uuid4().hex[:12]}"
                for step, method, suffix in LIFE_CYCLE:
                    started = time.perf_counter()
                    self._request(method, topic + suffix)
                    durations[step].append((time.perf_counter() - started) * 1000)
        return {step: median(values) for step, values in durations.items()}

    def _request(self, method: str, path: str, body: str | None = None) -> bytes:
        self._connection.request(method, f"/admin/v2/{path}", body, self._headers)
        response = self._connection.getresponse()
        content = response.read()
        if response.status not in (200, 204):  # 202 would mean that the work is not finished.
            raise RuntimeError(f"{method} {path} returned {response.status}: {content[:300]!r}")
        return content
