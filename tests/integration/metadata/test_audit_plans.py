"""Audit log queries use indexes, so they stay fast as the log grows."""

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from scalable.metadata import audit
from scalable.metadata.audit import AuditFilter

pytestmark = [pytest.mark.core, pytest.mark.django_db]
FILL = """
INSERT INTO scalable_auditevent (at, actor, action, target, request_id, outcome)
SELECT clock_timestamp(), 'role-' || n % 7, 'topic.create', 'topic://public/default/' || n, '',
       CASE n % 5000 WHEN 0 THEN 'forbidden' ELSE 'done' END
  FROM generate_series(1, 20000) AS n
"""


@pytest.fixture
def large_audit_log() -> None:
    """Insert many common events and a few rare ones, then update the planner statistics."""
    with connection.cursor() as cursor:
        cursor.execute(FILL)
    audit.insert(actor="a", action="rare", target="t", before=None, after=None, request_id="", outcome="done")
    with connection.cursor() as cursor:
        cursor.execute("ANALYZE scalable_auditevent")


def explain(statement: str) -> str:
    with connection.cursor() as cursor:
        cursor.execute(f"EXPLAIN {statement}")
        return "\n".join(line for (line,) in cursor.fetchall())


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    ("criteria", "index", "count"),
    [
        (AuditFilter(action="rare"), "audit_by_action", 1),
        (AuditFilter(outcome="forbidden"), "audit_by_outcome", 4),
        (AuditFilter(action="nothing"), "audit_by_action", 0),
    ],
)
def test_filter_uses_index(large_audit_log: None, criteria: AuditFilter, index: str, count: int) -> None:
    with CaptureQueriesContext(connection) as queries:
        assert len(audit.page(criteria, limit=100)) == count
    plan = explain(queries[0]["sql"])
    assert index in plan
    assert "Seq Scan" not in plan


def test_distinct_values_use_index(large_audit_log: None) -> None:
    with CaptureQueriesContext(connection) as queries:
        assert audit.distinct_values("action", limit=9) == ["rare", "topic.create"]
        assert audit.distinct_values("outcome", limit=9) == ["done", "forbidden"]
    for query, index in zip(queries, ("audit_by_action", "audit_by_outcome"), strict=True):
        plan = explain(query["sql"])
        assert index in plan
        assert "Seq Scan" not in plan
