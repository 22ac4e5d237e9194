"""Mirror and scale the native topics of a real broker, with faults injected into the admin requests."""

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import httpx
import pytest

from scalable.api.rest.openapi import openapi_schema
from scalable.api.rest.urls import ENDPOINTS
from scalable.domain.errors import PulsarUnavailable
from scalable.domain.names import TopicName
from scalable.metadata import attached, operations
from scalable.metadata.clock import seconds_from_now
from scalable.models import AttachedCluster, AttachedTopic, AuditEvent, Tenant
from scalable.pulsar import scalable_topics
from scalable.pulsar.admin import PulsarAdmin
from scalable.services.attached.poller import poll_cluster
from scalable.services.messages.load_samples import new_segments
from scalable.services.retention import sweep_due_topics
from scalable.services.stats.collector import collect_stats
from tests.support.attached import poll
from tests.support.cron import OPEN_CRON
from tests.support.pulsar import PulsarCluster
from tests.support.rest.client import ROOT, Rest, complete_operation, drive, snapshot_rows
from tests.support.scaling import evaluate_topic

pytestmark = pytest.mark.django_db(transaction=True)

CLUSTER = "/admin/v2/scalable-attachments/prod"
TOKEN = "a-secret-for-pulsar"
ALWAYS_THREE = {
    "profile": "recommended",
    "schedules": [{"cron": OPEN_CRON, "durationSeconds": 3_600, "minSegments": 3}],
}


class Crash(BaseException):
    """Ends a worker's task without running its error handling."""


class Remote:
    """A native topic, and the network between the server and its broker."""

    def __init__(self, admin: PulsarAdmin, namespace: str) -> None:
        self.admin, self.namespace = admin, namespace
        self.mirror = f"{ROOT}/pulsar.prod.{namespace}/orders"
        self.is_down = False
        self.after_write: BaseException | None = None
        self.writes: list[str] = []
        self._request = PulsarAdmin.request

    def call(self, method: str, suffix: str = "", body: object = None) -> Any:
        """Act as Pulsar's operator, without faults."""
        response = self._request(self.admin, method, f"scalable/{self.namespace}/orders{suffix}", json=body)
        return response.json() if response.content else None

    def relay(self, method: str, path: str, **options: Any) -> httpx.Response:
        if self.is_down:
            raise PulsarUnavailable(problem="the network is down")
        response = self._request(self.admin, method, path, **options)
        if method != "GET":
            self.writes.append(f"{method} {path.partition('/orders/')[2]}")
            if self.after_write:
                fault, self.after_write = self.after_write, None
                raise fault
        return response

    @property
    def layout_changes(self) -> list[str]:
        return [write for write in self.writes if re.match("POST (split|merge|rebucket)/", write)]

    @property
    def override(self) -> Any:
        return self.call("GET", "/autoScalePolicy")


@pytest.fixture
def remote(
    rest: Rest, pulsar_cluster: PulsarCluster, pulsar_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Remote]:
    monkeypatch.setattr("scalable.services.attached.poller.WORK_SECONDS", 600)
    with pulsar_cluster.admin() as admin:
        # Otherwise the broker prunes sealed segments at a time of its choice.
        forever = {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}
        admin.request("POST", f"namespaces/{pulsar_namespace}/retention", json=forever)
        remote = Remote(admin, pulsar_namespace)
        monkeypatch.setattr(PulsarAdmin, "request", remote.relay)
        remote.call("PUT", body={"team": "sales"})
        body = {"adminUrl": pulsar_cluster.admin_url, "namespaces": [pulsar_namespace], "token": TOKEN}
        assert rest.call("PUT", CLUSTER, body).status_code == 204
        poll()
        assert rest.json(CLUSTER)["error"] is None
        yield remote


def set_mode(rest: Rest, mode: str) -> None:
    assert rest.call("POST", CLUSTER, {"mode": mode}).status_code == 204
    poll()


def evaluate(rest: Rest, remote: Remote) -> Any:
    evaluate_topic(incarnation=rest.json(remote.mirror)["incarnation"])
    return rest.json(f"{remote.mirror}/decisions")["decisions"][0]


def request_split(rest: Rest, remote: Remote, segment_id: int) -> str:
    return str(
        rest.call("POST", f"{remote.mirror}/split/{segment_id}", Prefer="respond-async").json()["operationId"]
    )


def test_mirror_follows_changes_recreation_and_deletion(rest: Rest, remote: Remote) -> None:
    remote.call("PUT", "/subscriptions/billing")
    for change in ("/split/0", "/split/2", "/merge/1/3"):
        remote.call("POST", change)
    poll()
    sweep_due_topics()
    collect_stats()
    topic = rest.json(remote.mirror)
    assert (topic["epoch"], len(topic["segments"]), topic["properties"]) == (3, 6, {"team": "sales"})
    assert rest.json(f"{remote.mirror}/stats")["subscriptions"]["billing"]["segments"].keys() >= {"4", "5"}
    (listed,) = rest.json("/admin/v2/scalable-subscriptions")["subscriptions"]
    assert (listed["name"], listed["msgBacklog"], listed["lagMs"]) == ("billing", 0, 0)
    assert not listed["backlogExact"]
    assert not new_segments(above=0)
    assert not remote.writes

    rest.call("PUT", f"{remote.mirror}/attachment", {"mode": "manage"})
    poll()
    remote.call("DELETE", "?force=true")
    remote.call("PUT")
    remote.call("POST", "/autoScalePolicy", {"enabled": False})
    poll()
    assert rest.json(remote.mirror)["incarnation"] > topic["incarnation"]
    assert rest.json(f"{remote.mirror}/attachment")["mode"] == "observe"
    assert remote.override == {"enabled": False}
    remote.call("DELETE", "?force=true")
    poll()
    assert rest.error("GET", remote.mirror) == (404, "topic_not_found")


@pytest.mark.nightly
def test_migrated_topic_is_split_and_pruned_between_polls(
    rest: Rest, remote: Remote, monkeypatch: pytest.MonkeyPatch
) -> None:
    remote.call("DELETE")
    remote.relay("PUT", f"persistent/{remote.namespace}/orders/partitions", json=2)
    remote.call("POST", "/migrate")
    poll()
    migrated = rest.json(remote.mirror)
    assert (migrated["epoch"], migrated["segments"]["2"]["parentIds"]) == (1, [0, 1])
    remote.call("POST", "/split/2")
    # The broker prunes only once a minute, so the test does it for the broker.
    found = scalable_topics.read_topic(remote.admin, TopicName.resolve(f"{remote.namespace}/orders"))
    assert found
    pruned = replace(found, layout=found.layout.prune(0).prune(1).prune(2))
    for response in (pruned, found):  # The second response is outdated.
        monkeypatch.setattr(scalable_topics, "read_topic", lambda *_, response=response: response)
        poll()
        lineage = rest.json(f"{remote.mirror}/lineage")
        assert [node["state"] for node in lineage["nodes"]] == ["PRUNED"] * 3 + ["ACTIVE"] * 3
        assert {"parentId": 2, "childId": 5} in lineage["edges"]
        assert lineage["epoch"] == 5


@pytest.mark.nightly
def test_every_endpoint_works_or_names_the_owner(rest: Rest, remote: Remote) -> None:
    remote.call("PUT", "/subscriptions/0")
    poll()
    parts = dict(zip(("tenant", "namespace", "topic"), remote.mirror.split("/")[-3:], strict=True))
    attached_operations = {endpoint.operation_id for endpoint in ENDPOINTS if endpoint.attached}
    read_operations = {
        "browseMessages",
        "peek",
        "getLatestSchema",
        "getSchemaVersion",
        "listSchemas",
        "getSchemaHistory",
        "getExampleValue",
    }
    changes = {
        "createTopic",
        "deleteTopic",
        "publishMessages",
        "createSubscription",
        "deleteSubscription",
        "seek",
        "clearBacklog",
        "setRetention",
        "removeRetention",
        "setQuota",
        "removeQuota",
        "setNamespaceRetention",
        "removeNamespaceRetention",
        "setNamespaceQuota",
        "removeNamespaceQuota",
    }
    allowed = set()
    for template, methods in openapi_schema()["paths"].items():
        path = re.sub(r"{(\w+)}", lambda match: parts.get(match[1], "0"), template)
        for method, operation in methods.items() if "{tenant}" in template else ():
            caller, name = Rest("system") if "/v2/segments/" in path else rest, operation["operationId"]
            if name not in attached_operations:
                code = "not_allowed_by_cluster" if name in read_operations | changes else "owned_by_pulsar"
                assert caller.error(method.upper(), path) == (412, code), name
                continue
            allowed.add(name)
            is_missing = name in {"getOperation", "getMigration", "getClassicTopic"} or "Webhook" in name
            if method == "get" and not is_missing:
                assert rest.call("GET", path + "?key=k" * (name == "locate")).status_code < 300, name
    assert allowed == attached_operations
    assert not remote.writes


@pytest.mark.nightly
def test_topic_reports_the_refusals_that_requests_get(rest: Rest, remote: Remote) -> None:
    assert rest.call("PUT", f"{ROOT}/public/default/local").status_code == 204
    local = rest.json(f"{ROOT}/public/default/local")
    mirror = rest.json(remote.mirror)
    assert (local["refusals"], mirror["capabilities"]) == ({}, [])
    assert list(mirror["refusals"]) == local["capabilities"]

    topic = f"{remote.namespace}/orders"
    for capability, method, path, command in [
        ("deleteTopic", "DELETE", "", f"pulsar-admin scalable-topics delete {topic}`"),
        ("clearBacklog", "POST", "/subscriptions/a/skip-all", f"scalable-topics clear-backlog {topic} "),
        ("produce", "POST", "/messages", f"pulsar-client produce topic://{topic} "),
        ("settings", "POST", "/sessionGrace", f"pulsar-admin namespaces policies {remote.namespace}`"),
        ("policies", "POST", "/retentionPolicy", f"POST /admin/v2/topic/{topic}/retention`"),
        ("pauseWrites", "POST", "/pauseWrites", "Pulsar has no such command"),
        ("pause", "POST", "/subscriptions/a/pause", "Pulsar has no such command"),
    ]:
        error = rest.call(method, remote.mirror + path).json()
        assert mirror["refusals"][capability].items() <= error.items()
        assert command in error["hint"]


def test_only_a_superuser_with_the_token_widens_what_a_cluster_allows(
    rest: Rest, remote: Remote, pulsar_cluster: PulsarCluster
) -> None:
    assert rest.json(CLUSTER)["allows"] == []
    allow = {"allows": ["messages"], "serviceUrl": pulsar_cluster.service_url, "token": TOKEN}
    assert (
        rest.call("POST", "/admin/v2/tenants/pulsar.prod.public/permissions/ada", ["admin"]).status_code < 300
    )
    assert Rest("ada").error("POST", CLUSTER, allow) == (403, "forbidden")

    changes: list[tuple[dict[str, str | None], str]] = [
        ({"token": None}, "token"),
        ({"serviceUrl": None}, "serviceUrl"),
        ({"serviceUrl": "pulsar://ada:secret@127.0.0.1"}, "serviceUrl"),
        ({"serviceUrl": "pulsar://127.0.0.1:1"}, "serviceUrl"),
        ({"serviceUrl": "pulsar://127.0.0.1:99999"}, "serviceUrl"),
    ]
    for change, parameter in changes:
        assert rest.call("POST", CLUSTER, allow | change).json()["fields"]["parameter"] == parameter
    assert rest.call("POST", CLUSTER, allow | {"allows": ["produce"]}).status_code == 400
    assert rest.json(CLUSTER)["allows"] == []

    assert rest.call("POST", CLUSTER, allow).status_code == 204
    event: Any = AuditEvent.objects.get(action="pulsar.update", outcome="done")
    assert (event.before["allows"], event.after["allows"]) == ([], ["messages"])
    assert rest.error("POST", CLUSTER, {"serviceUrl": ""}) == (400, "invalid_parameter")

    remote.is_down = True
    assert rest.call("POST", CLUSTER, {"allows": [], "serviceUrl": ""}).status_code == 204
    assert rest.json(CLUSTER)["allows"] == []


def test_modes_decide_what_the_autoscaler_does(rest: Rest, remote: Remote) -> None:
    assert rest.call("POST", f"{remote.mirror}/autoScalePolicy", ALWAYS_THREE).status_code == 204
    assert evaluate(rest, remote)["rule"] == "OBSERVE_ONLY"
    set_mode(rest, "advise")
    advice = evaluate(rest, remote)
    assert (advice["action"], advice["operationId"], advice["explanation"]["advisory"]) == (
        "SPLIT",
        None,
        True,
    )
    assert evaluate(rest, remote) == advice
    assert rest.error("POST", f"{remote.mirror}/split/0") == (412, "topic_not_managed")
    assert not remote.writes

    set_mode(rest, "manage")
    AttachedTopic.objects.update(polled_at=seconds_from_now(-61))
    assert evaluate(rest, remote)["rule"] == "CLUSTER_STALE"
    poll()
    remote.is_down = True
    poll()
    assert (rest.json(CLUSTER)["state"], evaluate(rest, remote)["rule"]) == ("STALE", "CLUSTER_STALE")
    assert (
        b'scalable_attached_stale_topics{pulsar_cluster="prod"} 1.0' in rest.call("GET", "/metrics").content
    )
    remote.is_down = False
    poll()
    for _ in range(2):
        drive(evaluate(rest, remote)["operationId"])
    assert rest.error("POST", f"{remote.mirror}/split/3", {"boundaries": [1]}) == (412, "change_unsupported")
    assert rest.error("POST", f"{remote.mirror}/merge", {"segmentIds": [2, 3, 4]})[1] == "change_unsupported"
    complete_operation(rest, f"{remote.mirror}/merge/3/4")
    complete_operation(rest, f"{remote.mirror}/rebucket/2?bucketCount=3")
    assert remote.layout_changes == ["POST split/0", "POST split/1", "POST merge/3/4", "POST rebucket/2"]
    assert "pulsar" not in {each["actor"] for each in rest.json(f"{remote.mirror}/operations")["operations"]}


@pytest.mark.nightly
def test_operation_reads_the_layout_before_each_attempt(rest: Rest, remote: Remote) -> None:
    remote.call("POST", "/split/0")
    set_mode(rest, "manage")
    key = request_split(rest, remote, 1)
    assert rest.error("POST", f"{remote.mirror}/split/2", Prefer="respond-async") == (409, "segment_claimed")
    remote.call("POST", "/split/2")  # Takes the planned child ids.
    remote.after_write = PulsarUnavailable(problem="the response was lost")
    drive(key)
    assert operations.read(key).outcome is None
    operations.make_due(key)
    drive(key)
    assert (operations.read(key).outcome, operations.read(key).plan.child_ids) == ("SUCCEEDED", (5, 6))

    overtaken = request_split(rest, remote, 3)
    remote.call("POST", "/merge/3/4")
    drive(overtaken)
    revoked = request_split(rest, remote, 5)
    rest.call("DELETE", CLUSTER)
    drive(revoked)
    failures = [rest.json(f"{remote.mirror}/operations/{each}") for each in (overtaken, revoked)]
    assert [each["outcome"] for each in failures] == ["FAILED"] * 2
    assert [each["error"]["code"] for each in failures] == ["segment_not_active", "topic_not_managed"]
    assert remote.layout_changes == ["POST split/1"]


@pytest.mark.nightly
def test_topic_is_not_deleted_during_its_split(rest: Rest, remote: Remote, settings: Any) -> None:
    settings.SCALABLE_OPERATION_WAIT_SECONDS = 0.1  # A deletion first waits for the operation to end.
    rest.call("POST", CLUSTER, {"allows": ["topics"]})
    set_mode(rest, "manage")
    key = request_split(rest, remote, 0)
    assert rest.error("DELETE", remote.mirror) == (409, "segment_claimed")

    drive(key)
    assert remote.call("GET")["epoch"] == 1
    assert rest.call("DELETE", remote.mirror).status_code == 204


@pytest.mark.nightly
@pytest.mark.parametrize("override", [None, {}, {"enabled": False}, {"enabled": True, "maxSegments": 7}])
def test_override_is_restored_despite_crashes_and_an_outage(
    rest: Rest, remote: Remote, override: Any
) -> None:
    def crash_after_write() -> None:
        remote.after_write = Crash()
        with pytest.raises(Crash):
            poll()
        AttachedCluster.objects.update(lease_expires_at=None)

    if override is not None:
        remote.call("POST", "/autoScalePolicy", override)
    before = remote.call("GET")
    rest.call("POST", CLUSTER, {"mode": "manage"})
    crash_after_write()
    poll()
    assert remote.override == {**(override or {}), "enabled": False}
    remote.is_down = True
    assert rest.call("DELETE", CLUSTER).status_code == 202
    poll()
    assert rest.json(CLUSTER)["state"] == "DETACHING"
    remote.is_down = False
    crash_after_write()
    poll()
    assert (remote.call("GET"), remote.override) == (before, override)
    assert rest.error("GET", CLUSTER) == (404, "attached_cluster_not_found")
    assert not Tenant.objects.filter(name__startswith="pulsar.")


@pytest.mark.nightly
def test_only_a_forced_detach_gives_up_an_override(
    rest: Rest, remote: Remote, monkeypatch: pytest.MonkeyPatch
) -> None:
    remote.call("POST", "/autoScalePolicy", {"maxSegments": 7})
    set_mode(rest, "manage")
    from_proxy = httpx.Response(404, json={"message": "no route"})
    monkeypatch.setattr(PulsarAdmin, "request", lambda *_, **__: from_proxy)
    rest.call("DELETE", CLUSTER)
    poll()
    assert rest.json(CLUSTER)["managedTopics"] == 1
    rest.call("DELETE", f"{CLUSTER}?force=true")
    poll()
    assert not AttachedCluster.objects.exists()
    assert AuditEvent.objects.get(action="pulsar.abandon").before == {"pulsarOverride": {"maxSegments": 7}}


def test_one_poller_manages_a_topic(rest: Rest, remote: Remote) -> None:
    (superseded,) = attached.lease_due_cluster(interval_seconds=0)
    AttachedCluster.objects.update(lease_expires_at=None)
    poll()
    rest.call("POST", CLUSTER, {"mode": "manage"})
    poll_cluster(superseded)
    assert not remote.writes
    poll()
    body = {"adminUrl": "http://alias", "namespaces": [remote.namespace], "mode": "manage"}
    rest.call("PUT", f"{CLUSTER}2", body)
    poll()
    assert "already managed as part of prod" in rest.json(f"{CLUSTER}2")["error"]
    rest.call("POST", f"{CLUSTER}2", {"mode": "observe"})
    rest.call("POST", f"{CLUSTER}?force=true", {"namespaces": ["public/absent"]})
    poll()
    assert (remote.override, rest.json(CLUSTER)["topics"], rest.json(f"{CLUSTER}2")["topics"]) == (None, 0, 1)


def test_credentials_and_topics_stay_private(rest: Rest, remote: Remote) -> None:
    assert attached.read_config("prod").token == TOKEN
    seen = [snapshot_rows(), rest.json(CLUSTER)]
    for body in ({"adminUrl": "http://other"}, {"adminUrl": f"http://u:{TOKEN}@h"}, {"token": f"{TOKEN}\n"}):
        response = rest.call("POST", CLUSTER, body)
        assert response.status_code == 400
        seen.append(response.json())
    assert TOKEN not in repr([*seen, rest.json("/admin/v2/audit")])
    assert rest.call("POST", "/admin/v2/tenants/public", {"adminRoles": ["local"]}).status_code == 204
    assert Rest("local").error("GET", remote.mirror) == (403, "forbidden")
    rest.call("POST", "/admin/v2/tenants/pulsar.prod.public", {"adminRoles": ["local"]})
    remote.is_down = True
    poll()
    attachment = Rest("local").json(f"{remote.mirror}/attachment")
    assert (attachment["stale"], attachment["error"]) == (True, None)


@pytest.mark.nightly
def test_all_namespaces_are_discovered_up_to_a_limit(
    rest: Rest, remote: Remote, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scalable.services.attached.listing.MAX_TOPICS", 1)
    remote.call("PUT", "2")
    rest.call("POST", CLUSTER, {"namespaces": []})
    poll()
    cluster = rest.json(CLUSTER)
    assert (cluster["state"], cluster["topics"], cluster["staleTopics"]) == ("CONNECTED", 1, 0)
    assert cluster["error"].startswith("Only 1 of")
