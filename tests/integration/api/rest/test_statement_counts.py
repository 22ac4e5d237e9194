"""The number of SQL statements behind the most common requests, which largely decides their latency."""

from typing import Any

import psycopg
import pytest
from django.db import connection
from django.test import override_settings

from scalable.metadata.timelines import current_timeline
from tests.support.rest.client import NAMESPACE, Rest, drive

pytestmark = [pytest.mark.core, pytest.mark.django_db(transaction=True)]


@pytest.mark.parametrize("segments", [2, 64])
# An expired cache or a lease renewal would add statements on a slow machine.
@override_settings(SCALABLE_ACCESS_RESYNC_SECONDS=3_600, SCALABLE_OPERATION_LEASE_SECONDS=3_600)
def test_statements_per_request(segments: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rest, execute = Rest(), psycopg.Cursor.execute
    statements: list[object] = []

    def record(cursor: Any, statement: Any, *args: Any, **kwargs: Any) -> Any:
        if cursor.connection is connection.connection and statement not in {b"BEGIN", b"COMMIT"}:
            statements.append(statement)
        return execute(cursor, statement, *args, **kwargs)

    def count(method: str, suffix: str = "") -> int:
        statements.clear()
        response = rest.call(method, f"{NAMESPACE}/orders{suffix}", Prefer="respond-async")
        assert response.status_code < 300, response.content
        if response.status_code == 202:
            drive(response.json()["operationId"])
        return len(statements)

    rest.json(NAMESPACE)  # Connecting runs statements of its own.
    current_timeline()  # Each test starts without the cached timeline of its connection.
    monkeypatch.setattr(psycopg.Cursor, "execute", record)  # Django does not see the storage statements.
    assert {
        "create": count("PUT", f"?numInitialSegments={segments}"),
        "subscribe": count("PUT", "/subscriptions/s"),
        "get": count("GET"),
        "stats": count("GET", "/stats"),
        "split": count("POST", "/split/0"),
        "merge": count("POST", f"/merge/{segments}/{segments + 1}"),
        "delete": count("DELETE", "?force=true"),
    } == {
        "create": 13 + (segments > 1),
        "subscribe": 9,
        "get": 1,
        "stats": 1,
        "split": 30,
        "merge": 30,
        "delete": 18,
    }
