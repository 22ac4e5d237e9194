"""The audit log and read-only mode."""

import re
from random import Random
from typing import Any

import pytest
from django.db import DatabaseError, connection, transaction
from django.test import override_settings

from scalable.domain.access import Permission
from scalable.metadata.audit import AuditFilter
from scalable.models import Namespace
from scalable.services import audit
from scalable.services.topics import namespaces
from scalable.utils import log_context
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.rest.endpoints import ENDPOINTS

TOPIC = f"{NAMESPACE}/audited"
NAME = "topic://public/default/audited"
NAMESPACES = "/admin/v2/namespaces/public"


def events(**wanted: Any) -> list[Any]:
    return audit.list_events(wanted=AuditFilter(**wanted), limit=100)


STEPS: list[tuple[str, str, object, str, str]] = [
    ("PUT", TOPIC, {"team": "a"}, "topic.create", NAME),
    ("PUT", f"{TOPIC}/properties", {"team": "b"}, "topic.properties", NAME),
    ("POST", f"{TOPIC}/autoScalePolicy", {"maxSegments": 4}, "topic.policy", NAME),
    ("DELETE", f"{TOPIC}/autoScalePolicy", None, "topic.policy", NAME),
    ("POST", f"{TOPIC}/retentionPolicy", {"retentionSeconds": 60}, "topic.retention", NAME),
    ("POST", f"{TOPIC}/quota", {"messageTtlSeconds": 5}, "topic.quota", NAME),
    ("PUT", f"{TOPIC}/schemaCompatibilityStrategy", "FULL", "topic.schema_strategy", NAME),
    ("POST", f"{TOPIC}/sessionGrace", {"sessionGraceSeconds": 5}, "topic.session_grace", NAME),
    ("PUT", f"{TOPIC}/subscriptions/s?type=QUEUE", None, "subscription.create", f"{NAME}/subscriptions/s"),
    (
        "POST",
        f"{TOPIC}/subscriptions/s/skip-all",
        None,
        "subscription.clear_backlog",
        f"{NAME}/subscriptions/s",
    ),
    ("DELETE", f"{TOPIC}/subscriptions/s", None, "subscription.delete", f"{NAME}/subscriptions/s"),
    ("POST", f"{TOPIC}/permissions/r", ["lookup"], "grant.set", "public/default/audited/permissions/r"),
    ("DELETE", f"{TOPIC}/permissions/r", None, "grant.remove", "public/default/audited/permissions/r"),
    ("PUT", f"{NAMESPACES}/audited", None, "namespace.create", "public/audited"),
    (
        "POST",
        f"{NAMESPACES}/audited/retentionPolicy",
        {"retentionSeconds": 9},
        "namespace.retention",
        "public/audited",
    ),
    ("DELETE", f"{NAMESPACES}/audited", None, "namespace.delete", "public/audited"),
    ("DELETE", TOPIC, None, "topic.delete", NAME),
]


def test_changes_are_audited_with_actor_and_request_id(db: None) -> None:
    for number, (method, path, body, action, target) in enumerate(STEPS):
        with log_context.bind(request_id=f"r{number}"):
            response = Rest().call(method, path, body)
        assert response.status_code in {200, 204}, (method, path, response.content)
        (event,) = [each for each in events() if each.request_id == f"r{number}"]
        assert (event.action, event.target) == (action, target)
        assert (event.actor, event.outcome) == ("admin", "done")
        Rest("somebody").call(method, path, body)
        denied = events()[0]
        assert (denied.action, denied.target, denied.outcome) == (action, target, "forbidden")
    changed = next(each for each in events(action="topic.properties", outcome="done"))
    assert (changed.before, changed.after) == ({"team": "a"}, {"team": "b"})


def test_target_with_the_longest_names_is_audited(db: None) -> None:
    characters = Random(0).choices(range(0x20000, 0x2A6DF), k=1_000)  # They take 4 bytes and do not compress.
    audit.record("subscription.create", "".join(map(chr, characters)))
    assert events()[0].target.startswith(chr(characters[0]))


def test_no_op_is_not_audited(db: None) -> None:
    token = Rest().call("POST", "/admin/v2/tokens", {"role": "r"}).json()["id"]
    Rest().call("POST", f"{NAMESPACES}/default/permissions/r", ["lookup"])
    for method, path, action in (
        ("PUT", f"{NAMESPACES}/again", "namespace.create"),
        ("DELETE", f"/admin/v2/tokens/{token}", "token.revoke"),
        ("DELETE", f"{NAMESPACES}/default/permissions/r", "grant.remove"),
    ):
        for _ in range(2):
            assert Rest().call(method, path).status_code == 204
        assert len(events(action=action)) == 1, action


def test_deleting_namespace_records_no_duplicate_events(db: None) -> None:
    with log_context.bind(actor="a"):
        namespaces.create_namespace(tenant="public", namespace="going")
    Namespace.objects.filter(name="going").update(deleting=True)
    assert Rest().error("PUT", f"{NAMESPACES}/going") == (409, "namespace_deleting")
    assert Rest().call("DELETE", f"{NAMESPACES}/going").status_code == 204
    found = [(each.action, each.outcome) for each in reversed(events())]
    assert found == [("namespace.create", "done"), ("namespace.create", "namespace_deleting")]


def test_tenant_events_record_before_and_after(db: None) -> None:
    path = "/admin/v2/tenants/acme"
    for method, roles in (("PUT", ["ada"]), ("POST", ["bob"]), ("DELETE", None)):
        body = None if roles is None else {"adminRoles": roles}
        assert Rest().call(method, path, body).status_code == 204
    recorded = [(each.action, each.before, each.after) for each in reversed(events(target="acme"))]
    assert recorded == [
        ("tenant.create", None, {"adminRoles": ["ada"]}),
        ("tenant.update", {"adminRoles": ["ada"]}, {"adminRoles": ["bob"]}),
        ("tenant.delete", {"adminRoles": ["bob"]}, None),
    ]


def test_segment_api_changes_are_audited(db: None) -> None:
    assert Rest().call("PUT", TOPIC).status_code == 204
    segment, system = "/admin/v2/segments/public/default/audited/0000-ffff-0", Rest("system")
    assert Rest().call("PUT", f"{TOPIC}/subscriptions/s").status_code == 204
    steps = [
        ("PUT", "", "segment.create", ""),
        ("PUT", "/subscription/s", "segment.cursor.create", "/subscriptions/s"),
        ("DELETE", "/subscription/gone", "segment.cursor.delete", "/subscriptions/gone"),
        ("POST", "/terminate", "segment.terminate", ""),
        ("DELETE", "", "segment.delete", ""),
    ]
    for number, (method, end, action, target) in enumerate(steps):
        path = segment.replace("ffff-0", "ffff-7") if action == "segment.delete" else segment
        with log_context.bind(request_id=f"s{number}"):
            assert system.call(method, path + end).status_code == 204, (method, end)
        (event,) = [each for each in events() if each.request_id == f"s{number}"]
        name = f"{NAME}/segments/{path.rpartition('/')[2]}{target}"
        assert (event.actor, event.action, event.target) == ("system", action, name)


def test_split_and_abort_are_audited(db: None) -> None:
    Rest().call("PUT", TOPIC)
    operation = Rest().call("POST", f"{TOPIC}/split/0", Prefer="respond-async").json()
    assert Rest().call("POST", f"{TOPIC}/operations/{operation['operationId']}/abort").status_code == 200
    abort, split = events(target=NAME)[:2]
    assert (split.action, abort.action) == ("operation.split", "operation.abort")
    assert split.after["operationId"] == abort.after["operationId"] == operation["operationId"]


def test_rolled_back_change_is_not_audited(db: None) -> None:
    with transaction.atomic():
        audit.record("topic.create", NAME, actor="a")
        transaction.set_rollback(True)
    assert events() == []


CHANGES = [
    pytest.param(method, path, id=name)
    for name, (method, path, endpoint) in ENDPOINTS.items()
    if endpoint.changes() and endpoint.permission is not Permission.AUTHENTICATED
]
LOAD_REPORTS = {
    "claimReporterLease",
    "releaseReporterLease",
    "reportLoads",
    "reportLoadProgress",
    "reportLoadHistory",
}
PREVIEWS = {
    "verifyCheckpoint",
    "alignCheckpoint",
    "findOldestUnread",
    "exportCheckpoint",
    "importCheckpoint",
    "simulatePolicy",
    "previewNamespacePolicy",
    "previewDecision",
    "findSchemaVersion",
    "checkSchema",
}


def test_only_reports_and_previews_are_exempt(db: None) -> None:
    changing = {name for name, (method, _, _) in ENDPOINTS.items() if method != "GET"}
    audited = {name for name, (method, _, endpoint) in ENDPOINTS.items() if endpoint.changes()}
    assert changing - audited == LOAD_REPORTS | PREVIEWS | {"reportRestart"}


@pytest.mark.sweep
@pytest.mark.parametrize(("method", "path"), CHANGES)
def test_denied_attempt_is_audited(db: None, method: str, path: str) -> None:
    assert Rest("somebody").error(method, path) == (403, "forbidden")
    (event,) = events()
    assert (event.actor, event.outcome) == ("somebody", "forbidden")
    assert re.fullmatch(r"[a-z]+(\.[a-z_]+)+", event.action), "Give the endpoint an `audit` action."
    assert "/".join(event.target.rpartition("://")[2].split("/")[:3]) in path


@pytest.mark.parametrize("odd", ["%00", "%0A", "%FF", "%ED%A0%80", "x" * 5_000])
def test_denied_attempt_with_malformed_path_is_audited(db: None, odd: str) -> None:
    path = f"/admin/v2/tenants/a{odd}"
    assert Rest("somebody").error("PUT", path) == (403, "forbidden")
    (event,) = events()
    assert event.target.startswith("a")


def test_anonymous_malformed_and_read_requests_are_not_audited(db: None) -> None:
    assert Rest(None).error("PUT", TOPIC) == (401, "unauthenticated")
    assert Rest().error("PUT", f"{TOPIC}?odd=1")[0] == 400
    assert Rest("somebody").error("GET", TOPIC)[0] == 403
    assert events() == []


def test_audit_pagination_and_filters(db: None) -> None:
    for number in range(5):
        with log_context.bind(actor="a" if number % 2 else "b"):
            audit.record("topic.create", f"topic://public/default/t{number}")
    first = Rest().json("/admin/v2/audit?limit=3")
    assert [each["target"][-2:] for each in first["events"]] == ["t4", "t3", "t2"]
    rest = Rest().json(f"/admin/v2/audit?limit=3&offset={first['nextOffset']}")
    assert ([each["target"][-2:] for each in rest["events"]], rest["nextOffset"]) == (["t1", "t0"], None)
    assert Rest().json(f"/admin/v2/audit?limit=2&beforeId={first['events'][-1]['eventId']}") == rest
    assert len(Rest().json("/admin/v2/audit?actor=a")["events"]) == 2
    assert len(Rest().json("/admin/v2/audit?target=topic://public/default/t3")["events"]) == 1
    assert len(Rest().json("/admin/v2/audit?target=public/default/t3")["events"]) == 1
    assert Rest().json("/admin/v2/audit?toMs=1")["events"] == []
    assert Rest("system").error("GET", "/admin/v2/audit") == (403, "forbidden")


@pytest.mark.parametrize("field", ["actor", "action", "target", "outcome"])
def test_audit_filters_reject_unstorable_text(db: None, field: str) -> None:
    assert Rest().json(f"/admin/v2/audit?{field}=%F0%9F%8D%8E%0A%25_'")["events"] == []
    for value in ("%00", "%ED%A0%80", "a" * 1025):
        assert Rest().error("GET", f"/admin/v2/audit?{field}={value}") == (400, "invalid_parameter")


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE scalable_auditevent SET actor = 'nobody'",
        "DELETE FROM scalable_auditevent",
        "ALTER TABLE scalable_auditevent ENABLE TRIGGER audit_no_truncate; TRUNCATE scalable_auditevent",
    ],
)
def test_database_keeps_events_immutable(db: None, statement: str) -> None:
    audit.record("topic.create", NAME, actor="a")
    with (
        pytest.raises(DatabaseError, match="append-only"),
        transaction.atomic(),
        connection.cursor() as cursor,
    ):
        cursor.execute(statement)
    assert len(events()) == 1


def test_expiry_keeps_at_least_30_days(db: None) -> None:
    for _ in range(3):
        audit.record("topic.create", NAME, actor="a")
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE scalable_auditevent DISABLE TRIGGER audit_append_only")
        for days, event in zip((29, 31, 400), events(), strict=True):
            cursor.execute(
                "UPDATE scalable_auditevent SET at = at - %s::interval WHERE id = %s",
                [f"{days} days", event.event_id],
            )
        cursor.execute("ALTER TABLE scalable_auditevent ENABLE TRIGGER audit_append_only")
    assert audit.delete_expired() == 1
    with override_settings(SCALABLE_AUDIT_RETENTION_DAYS=0):
        assert audit.delete_expired() == 1
        assert audit.delete_expired() == 0
    assert len(events()) == 1


# Read-only mode


@pytest.mark.sweep
@pytest.mark.parametrize(("method", "path"), CHANGES)
def test_read_only_mode_rejects_changes(db: None, method: str, path: str) -> None:
    role = "system" if path.startswith("/admin/v2/segments") else "admin"
    queries = {"skipCorruptBatch": "?offset=0", "release": "?keyId=0", "redriveByReason": "?reason=r"}
    queries["disconnect"] = "?consumer=c&registeredAtMs=0"
    if "/blockedKeys/" in path:
        queries["deadLetter"] = "?segmentId=0&offset=0"
    required_query = queries.get(path.split("/")[-1], "")
    with override_settings(SCALABLE_READ_ONLY=True):
        assert Rest(role).error(method, path + required_query) == (403, "read_only")


def test_read_only_mode_allows_reads_and_previews(db: None) -> None:
    Rest().call("PUT", TOPIC)
    Rest().call("PUT", f"{TOPIC}/subscriptions/s")
    with override_settings(SCALABLE_READ_ONLY=True):
        assert Rest().json(TOPIC)["epoch"] == 0
        preview = Rest().call("POST", f"{TOPIC}/subscriptions/s/skip-all?preview=true")
        assert preview.status_code == 200
        assert Rest().call("POST", f"{TOPIC}/decisions/preview", {"maxSegments": 2}).status_code == 200
        assert Rest().error("POST", f"{TOPIC}/subscriptions/s/skip-all?preview=false") == (403, "read_only")
        report = Rest("system").call("POST", "/admin/v2/scalable-load/loadHistory", {"rollups": []})
        assert report.status_code in {200, 204}
