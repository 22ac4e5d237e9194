"""Send the job's results to the server, from the executors and from the driver."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from scalable.client import Admin
from scalable.client.credentials import Token

LOADS_PER_REQUEST = 2_000
ROLLUPS_PER_REQUEST = 1_000
REQUEST_TIMEOUT_SECONDS = 20.0
RETRY_TIMEOUT_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class Server:
    """The server's address and the job's identity. Spark copies this object to the executors.

    All requests are idempotent. They raise ScalableError if no node accepts them within a minute.
    """

    url: str
    token: Token
    reporter: str
    lease_token: int | None = None

    @property
    def admin(self) -> Admin:
        """This process's client."""
        return _connect(self.url, self.token)

    @property
    def _identity(self) -> dict[str, object]:
        return {"reporter": self.reporter, "leaseToken": self.lease_token}

    def post_loads(self, loads: Sequence[Mapping[str, Any]], *, watermark_ms: int) -> None:
        report = {**self._identity, "watermarkMs": watermark_ms}
        for start in range(0, len(loads), LOADS_PER_REQUEST):
            chunk = loads[start : start + LOADS_PER_REQUEST]
            self.admin.report_loads({**report, "loads": chunk})

    def post_progress(self, query: str, query_id: str, progress: Mapping[str, Any]) -> None:
        """Report a finished micro-batch. For the rates query, this moves the autoscaler's watermark."""
        self.admin.report_load_progress({**self._identity, "query": query, "queryId": query_id, **progress})

    def post_watermark(self, query: str, watermark_ms: int, *, missing: int = 0) -> None:
        """Report that a query has reached a later time without a micro-batch, and what it lost on the way."""
        progress = {"query": query, "watermarkMs": watermark_ms, "missing": missing}
        self.admin.report_load_progress({**self._identity, **progress})


@lru_cache(maxsize=8)
def _connect(url: str, token: Token) -> Admin:
    return Admin(
        url, token, timeout_seconds=REQUEST_TIMEOUT_SECONDS, retry_timeout_seconds=RETRY_TIMEOUT_SECONDS
    )
