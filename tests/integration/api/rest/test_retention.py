"""Retention and session grace settings, and the deletion of namespaces and topics."""

import threading
from collections.abc import Iterator

import httpx
import pytest

from scalable.client import Admin
from scalable.domain.configuration.settings import RETENTION, SESSION_GRACE
from scalable.domain.errors import (
    InvalidParameter,
    MalformedBody,
    NamespaceDeleting,
    NamespaceNotEmpty,
    NamespaceNotFound,
    SegmentClaimed,
    TopicNotFound,
)
from scalable.domain.names import NamespaceName
from scalable.models import Namespace
from scalable.services import policies
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.topology import make_topic, topic_name
from tools.sandbox import LiveNode, ProcessFactory

NAMESPACES = "/admin/v2/namespaces/public"
TOPIC = "topic://public/default/kept"


@pytest.mark.parametrize(
    ("resource", "field", "default", "inherited"),
    [("retentionPolicy", "retentionSeconds", 0, -1), ("sessionGrace", "sessionGraceSeconds", 60, 5.5)],
)
def test_topic_overrides_namespace_and_default(
    rest: Rest, resource: str, field: str, default: float, inherited: float
) -> None:
    make_topic("kept")
    topic, namespace = f"{NAMESPACE}/kept/{resource}", f"{NAMESPACES}/default/{resource}"
    unset = {field: None, "effective": {"value": default, "source": "default"}}
    assert rest.json(topic) == unset
    assert rest.call("POST", namespace, {field: inherited}).status_code == 204
    effective = {"value": inherited, "source": "namespace"}
    assert rest.json(namespace) == {field: inherited, "effective": effective}
    assert rest.json(topic) == {field: None, "effective": effective}
    assert rest.call("POST", topic, {field: 3600}).status_code == 204
    assert rest.json(topic) == {field: 3600, "effective": {"value": 3600, "source": "topic"}}
    assert rest.call("DELETE", topic).status_code == 204
    assert rest.call("DELETE", namespace).status_code == 204
    assert rest.json(topic) == rest.json(namespace) == unset


@pytest.mark.parametrize("path", [f"{NAMESPACE}/kept", f"{NAMESPACES}/default"])
def test_retention_and_session_grace_are_independent(rest: Rest, path: str) -> None:
    make_topic("kept")
    rest.call("POST", f"{path}/retentionPolicy", {"retentionSeconds": 9})
    rest.call("POST", f"{path}/sessionGrace", {"sessionGraceSeconds": 5})
    assert rest.json(f"{path}/retentionPolicy")["retentionSeconds"] == 9
    rest.call("DELETE", f"{path}/retentionPolicy")
    assert rest.json(f"{path}/sessionGrace")["sessionGraceSeconds"] == 5


@pytest.mark.parametrize("seconds", [-2, 10**12])
def test_services_reject_invalid_retention(db: None, seconds: int) -> None:
    make_topic("kept")
    with pytest.raises(InvalidParameter):
        policies.set_setting(scope=topic_name("kept"), setting=RETENTION, value=seconds)
    with pytest.raises(InvalidParameter):
        policies.set_setting(scope=NamespaceName("public", "default"), setting=RETENTION, value=seconds)


@pytest.mark.parametrize("seconds", [-0.5, float("nan")])
def test_services_reject_invalid_session_grace(db: None, seconds: float) -> None:
    make_topic("kept")
    with pytest.raises(InvalidParameter):
        policies.set_setting(scope=topic_name("kept"), setting=SESSION_GRACE, value=seconds)
    with pytest.raises(InvalidParameter):
        policies.set_setting(scope=NamespaceName("public", "default"), setting=SESSION_GRACE, value=seconds)


def test_namespace_lifecycle(db: None) -> None:
    rest = Rest()
    assert rest.call("PUT", f"{NAMESPACES}/new").status_code == 204
    assert rest.call("PUT", f"{NAMESPACES}/new").status_code == 204
    for number in range(2):
        assert rest.call("PUT", f"/admin/v2/scalable/public/new/t{number}").status_code == 204
    rejection = rest.call("DELETE", f"{NAMESPACES}/new")
    assert (rejection.status_code, rejection.json()["fields"]["topics"]) == (409, 2)
    Namespace.objects.filter(name="new").update(deleting=True)
    late = rest.error("PUT", "/admin/v2/scalable/public/new/late")
    assert late == (409, "namespace_deleting")
    assert rest.error("PUT", f"{NAMESPACES}/new") == (409, "namespace_deleting")
    assert rest.call("DELETE", f"{NAMESPACES}/new?force=true").status_code == 204
    assert rest.error("GET", "/admin/v2/scalable/public/new") == (404, "namespace_not_found")


@pytest.fixture
def admin(live_node: LiveNode) -> Iterator[Admin]:
    with Admin(live_node.url, live_node.admin_token) as client:
        yield client


@pytest.mark.nightly
def test_sdk_manages_retention_and_namespaces(admin: Admin) -> None:
    admin.create_namespace("public/apart")
    admin.set_session_grace(NamespaceName.parse("public/apart"), 7)
    topic = "topic://public/apart/kept"
    admin.create_topic(topic)
    admin.set_retention(topic, -1)
    assert admin.get_retention(topic)["effective"] == {"value": -1, "source": "topic"}
    assert admin.get_session_grace(topic)["effective"] == {"value": 7.0, "source": "namespace"}
    with pytest.raises(MalformedBody):
        admin.set_retention(topic, -2)
    with pytest.raises(NamespaceNotEmpty):
        admin.delete_namespace("public/apart")
    assert admin.delete_namespace("public/apart", force=True)
    with pytest.raises(TopicNotFound):
        admin.get_retention(topic)
    with pytest.raises((NamespaceNotFound, NamespaceDeleting)):
        admin.create_topic(topic)


def test_deletion_waits_for_running_split(processes: ProcessFactory) -> None:
    node = processes.node()
    with Admin(node.url, node.admin_token) as client:
        client.create_topic(TOPIC)
        client.split(TOPIC, 0, wait=False)
        failures: list[BaseException] = []

        def delete() -> None:
            try:
                client.delete_topic(TOPIC)
            except BaseException as error:
                failures.append(error)

        deleting = threading.Thread(target=delete)
        deleting.start()
        processes.worker()  # The split cannot finish before this.
        deleting.join(60)
        assert not deleting.is_alive()
        assert failures == []
        with pytest.raises(TopicNotFound):
            client.get_topic(TOPIC)


@pytest.mark.nightly
def test_deletion_wait_is_bounded_and_optional(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_OPERATION_WAIT_SECONDS="0.5")  # No worker runs.
    with Admin(node.url, node.admin_token) as client:
        client.create_topic(TOPIC)
        client.split(TOPIC, 0, wait=False)
        with pytest.raises(SegmentClaimed):
            client.delete_topic(TOPIC)
        declined = httpx.delete(
            f"{node.url}{NAMESPACE}/kept", headers={**node.headers, "Prefer": "respond-async"}, timeout=60
        )
        assert declined.status_code == 409
        client.delete_topic(TOPIC, force=True)
        with pytest.raises(TopicNotFound):
            client.get_topic(TOPIC)
