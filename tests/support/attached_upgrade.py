"""What the users of an attached Pulsar cluster see while the installation changes its version."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import get_args

import httpx
import pytest

from scalable.cli.root import run
from scalable.client import Admin
from scalable.domain.attached.topics import Allowance
from scalable.domain.errors import (
    Forbidden,
    NotAllowedByCluster,
    OwnedByPulsar,
)
from scalable.pulsar.admin import PulsarAdmin
from tests.support.native_topics import PulsarTopic
from tests.support.pulsar import PulsarCluster
from tests.support.waiting import wait_until
from tools.sandbox import token

CLUSTER = "prod"
TENANT = f"pulsar.{CLUSTER}.public"
OWNER = "owner"
"""A role that has every permission on the attached tenant."""
READER = "reader"
"""A role that may consume the attached tenant's topics."""
VIEWER = "viewer"
"""A role that may only see the attached tenant's topics."""
PASSWORD = "a password that only this test knows"
MESSAGES_PER_CHECK = 5
RETENTION_MINUTES = 60
TABS = ("", "/messages", "/subscriptions", "/schema", "/autoscaling", "/activity", "/connect", "/settings")
TOPIC_RESOURCES = (
    "",
    "/annotations",
    "/attachment",
    "/autoScalePolicy/effective",
    "/backlogs",
    "/changes",
    "/decisions",
    "/lineage",
    "/loadMap",
    "/operations",
    "/stats",
    "/stats/history",
    "/subscriptions/billing",
)
LISTS = ("applications", "attachments", "problems/changes", "stats", "stats/history")


def mirror_of(topic: PulsarTopic) -> str:
    return f"pulsar.{CLUSTER}.{topic.path}"


def namespace_of(topic: PulsarTopic) -> str:
    return f"pulsar.{CLUSTER}.{topic.namespace}"


class AttachedPulsar:
    """Two managed topics, each with a backlog on the subscription `billing`, which a consumer created."""

    def __init__(
        self, cluster: PulsarCluster, pulsar_admin: PulsarAdmin, browser: httpx.Client, *, urls: Sequence[str]
    ) -> None:
        self._cluster = cluster
        self._browser = browser
        self._urls = urls

        self._topics = self._invoices, self._refunds = [
            PulsarTopic(cluster, pulsar_admin, f"{cluster.create_namespace()}/{name}")
            for name in ("invoices", "refunds")
        ]
        self._sent: dict[PulsarTopic, dict[int, list[int]]] = defaultdict(lambda: defaultdict(list))
        """Each topic's sequence ids, by segment id."""

        self.expected_problems = {("no_consumers", mirror_of(topic)) for topic in self._topics}
        """The causes and resources of the problems that may occur."""

    def attach(self) -> None:
        for topic in self._topics:
            topic.set_namespace_retention(minutes=RETENTION_MINUTES)
            with topic.consumer("billing"):
                pass

        namespaces = [topic.namespace for topic in self._topics]
        with self._admin() as admin:
            admin.attach_cluster(
                CLUSTER, self._cluster.admin_url, service_url=self._cluster.service_url, namespaces=namespaces
            )
            wait_until(
                lambda: admin.get_attached_cluster(CLUSTER)["topics"] == len(namespaces), "the mirrors"
            )

            for topic in self._topics:
                # The test names segments by their ids, so nothing else may change the layout.
                admin.set_policy(mirror_of(topic), {"enabled": False})
            admin.update_attached_cluster(CLUSTER, mode="manage")
            admin.set_attachment_mode(mirror_of(self._refunds), "manage")

            admin.grant_on_tenant(TENANT, OWNER, ["admin", "consume", "lookup", "produce", "read"])
            admin.grant_on_tenant(TENANT, READER, ["consume", "lookup", "read"])
            admin.grant_on_tenant(TENANT, VIEWER, ["lookup"])
            admin.create_user("operator", PASSWORD, superuser=True)

        for url in self._urls:
            csrf_token = self._browser.get(f"{url}/login").cookies["csrftoken"]
            form = {"username": "operator", "password": PASSWORD, "csrfmiddlewaretoken": csrf_token}
            assert self._browser.post(f"{url}/login", data=form).is_redirect

    # What holds in every state

    def check(self) -> None:
        """Send more messages. Every node must show them."""
        for topic in self._topics:
            segment_id = max(topic.segment_ids())
            topic.publish(segment_id, MESSAGES_PER_CHECK)
            self._sent[topic][segment_id] += range(MESSAGES_PER_CHECK)

        for node in range(len(self._urls)):
            for topic in self._topics:
                self._check_figures(node, topic)
            self._check_pages(node)

    def check_access(self) -> None:
        """Every node must give each role the same access."""
        for node in range(len(self._urls)):
            self._check_access(node)

    def _check_figures(self, node: int, topic: PulsarTopic) -> None:
        namespace = namespace_of(topic)
        backlog = sum(map(len, self._sent[topic].values()))

        with self._admin(node, OWNER) as admin:
            # This figure is the last to follow, because the collector stores it after the poll.
            wait_until(lambda: admin.get_cluster_stats(namespace)["msgBacklog"] == backlog, "the backlog")
            current = admin.get_stats_summary(mirror_of(topic))["subscriptions"]
            stored = admin.search_subscriptions(namespace)["subscriptions"]

        for subscriptions in (current, stored):
            (billing,) = subscriptions
            assert (billing["msgBacklog"], billing["backlogExact"]) == (backlog, False)

    def _check_pages(self, node: int) -> None:
        paths = ["/pulsar", "/metrics", *(f"/admin/v2/scalable-{name}" for name in LISTS)]
        for topic in map(mirror_of, (self._invoices, self._refunds)):
            paths += [f"/topics/{topic}{tab}" for tab in TABS]
            paths += [f"/admin/v2/scalable/{topic}{resource}" for resource in TOPIC_RESOURCES]
            paths.append(f"/admin/v2/scalable-topics/{topic.rpartition('/')[0]}")

        for path in paths:
            response = self._browser.get(self._urls[node] + path, follow_redirects=True)
            assert response.is_success, f"Node {node} answers {path} with {response.status_code}."
            assert response.url.path != "/login"

        assert run(["--url", self._urls[node], "--token", token("admin"), "pulsar", "list"]) == 0

    def _check_access(self, node: int) -> None:
        """The cluster allows nothing, until a superuser says otherwise. The grants still apply then."""
        for role in ("admin", OWNER, READER, VIEWER):
            with self._admin(node, role) as admin:
                self._check_refused([*self._list_reads(admin), *self._list_changes(admin)])

        with self._admin(node) as superuser:
            superuser.update_attached_cluster(CLUSTER, allows=["messages"])
            with self._admin(node, READER) as reader:
                messages = reader.browse_messages(mirror_of(self._refunds), segment_id=0)["messages"]
                assert len(messages) == len(self._sent[self._refunds][0])
            with self._admin(node, OWNER) as owner:
                self._check_refused(self._list_changes(owner))

            superuser.update_attached_cluster(CLUSTER, allows=get_args(Allowance))
            with self._admin(node, VIEWER) as viewer:
                self._check_refused([*self._list_reads(viewer), *self._list_changes(viewer)])
            superuser.update_attached_cluster(CLUSTER, allows=[])

        with self._admin(node, OWNER) as owner, pytest.raises(Forbidden):
            owner.update_attached_cluster(CLUSTER, brokers_upgraded=True)

    def _list_reads(self, admin: Admin) -> list[Callable[[], object]]:
        topic = mirror_of(self._refunds)
        return [lambda: admin.browse_messages(topic), lambda: admin.peek(topic, "billing")]

    def _list_changes(self, admin: Admin) -> list[Callable[[], object]]:
        topic = mirror_of(self._refunds)
        namespace = namespace_of(self._refunds)

        def set_retention(target: str) -> None:
            admin.apply_changes(
                [{"target": target, "setting": "retention", "new": "1h"}], allow_disruption=True
            )

        return [
            lambda: admin.publish_messages(topic, [{"value": "forged"}]),
            lambda: admin.create_subscription(topic, "spy"),
            lambda: admin.seek(topic, "billing", 0),
            lambda: admin.clear_backlog(topic, "billing"),
            lambda: admin.delete_subscription(topic, "billing", force=True),
            lambda: admin.delete_subscription(topic, "billing"),
            lambda: admin.create_topic(f"{namespace}/other"),
            lambda: admin.delete_topic(topic, force=True),
            lambda: set_retention(namespace),
            lambda: set_retention(topic),
        ]

    def _check_refused(self, attempts: Sequence[Callable[[], object]]) -> None:
        for attempt in attempts:
            with pytest.raises((Forbidden, NotAllowedByCluster, OwnedByPulsar)):
                attempt()

    def split(self, *, node: int) -> None:
        """Split each topic's newest segment, through one node."""
        with self._admin(node, OWNER) as admin:
            for topic in self._topics:
                mirror = mirror_of(topic)
                wait_until(lambda mirror=mirror: admin.get_attachment(mirror)["managed"], "the takeover")
                admin.split(mirror, max(topic.segment_ids()))

    def drain(self) -> None:
        """Receive every message."""
        for topic in self._topics:
            sent = self._sent[topic]
            assert topic.segment_ids() >= sent.keys()
            received = {segment_id: topic.consume(segment_id, len(sent[segment_id])) for segment_id in sent}
            assert received == sent

    def _admin(self, node: int = 0, role: str = "admin") -> Admin:
        return Admin(self._urls[node], token(role))
