"""What the users of an attached Pulsar cluster see while the installation changes its version."""

from collections import defaultdict
from collections.abc import Callable, Sequence

import httpx
import pytest

from scalable.client import Admin
from scalable.domain.attached import HOLD
from scalable.domain.errors import NotAllowedByCluster, OwnedByPulsar, UpgradeIncomplete
from scalable.pulsar.admin import PulsarAdmin
from tests.support.native_topics import PulsarTopic
from tests.support.pulsar import PulsarCluster
from tests.support.waiting import wait_until
from tools.sandbox import token

CLUSTER = "prod"
TENANT = f"pulsar.{CLUSTER}.public"
OWNER = "owner"
"""A role that has every permission on the attached tenant."""
PASSWORD = "a password that only this test knows"
MESSAGES_PER_CHECK = 5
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


class AttachedPulsar:
    """Two managed topics, each with a backlog on the subscription `billing`, which a consumer has created.

    Pulsar keeps the sealed segments of `orders` only while they are held. The last release splits
    `invoices` without a hold, so that topic has a retention.
    """

    def __init__(
        self, cluster: PulsarCluster, pulsar_admin: PulsarAdmin, browser: httpx.Client, *, urls: Sequence[str]
    ) -> None:
        self._cluster = cluster
        self._pulsar_admin = pulsar_admin
        self._browser = browser
        self._urls = urls

        self._orders = PulsarTopic(cluster, pulsar_admin, f"{cluster.create_namespace()}/orders")
        self._invoices = PulsarTopic(cluster, pulsar_admin, f"{cluster.create_namespace()}/invoices")
        self._sent: dict[int, list[int]] = defaultdict(list)
        """The sequence ids of the orders, by segment id."""

    @property
    def true_problems(self) -> set[tuple[str, str]]:
        """The causes and resources of the backlogs' problems. On a slow machine, the holds last long."""
        topics = (self._orders, self._invoices)
        return {(cause, mirror_of(topic)) for cause in ("no_consumers", "long_hold") for topic in topics}

    def attach(self) -> None:
        retention = {"retentionTimeInMinutes": 60, "retentionSizeInMB": -1}
        self._pulsar_admin.request("POST", f"namespaces/{self._invoices.namespace}/retention", json=retention)
        self._invoices.leave_backlog()
        with self._orders.consumer("billing"):
            pass

        topics = (self._orders, self._invoices)
        namespaces = [topic.namespace for topic in topics]
        with self._admin() as admin:
            admin.attach_cluster(CLUSTER, self._cluster.admin_url, namespaces=namespaces)
            wait_until(lambda: admin.get_attached_cluster(CLUSTER)["topics"] == len(topics), "the mirrors")

            for topic in topics:
                # The test names segments by their ids, so nothing else may change the layout.
                admin.set_policy(mirror_of(topic), {"enabled": False})
            admin.update_attached_cluster(CLUSTER, mode="manage")

            admin.grant_on_tenant(TENANT, OWNER, ["admin", "consume", "lookup", "produce", "read"])
            admin.create_user("operator", PASSWORD, superuser=True)

        for url in self._urls:
            csrf_token = self._browser.get(f"{url}/login").cookies["csrftoken"]
            form = {"username": "operator", "password": PASSWORD, "csrfmiddlewaretoken": csrf_token}
            assert self._browser.post(f"{url}/login", data=form).is_redirect

    # What holds in every state

    def check(self) -> None:
        """Send more orders. Every node must show them, and give nobody access to Pulsar."""
        segment_id = max(self._orders.segment_ids())
        self._orders.publish(segment_id, MESSAGES_PER_CHECK)
        self._sent[segment_id] += range(MESSAGES_PER_CHECK)

        for node in range(len(self._urls)):
            self._check_figures(node)
            self._check_pages(node)
            for role in (OWNER, "admin"):
                self._check_no_access(node, role)

    def _check_figures(self, node: int) -> None:
        topic = mirror_of(self._orders)
        namespace = topic.rpartition("/")[0]
        backlog = sum(map(len, self._sent.values()))

        with self._admin(node, OWNER) as admin:
            # This figure is the last to follow, because the collector stores it after the poll.
            wait_until(lambda: admin.get_cluster_stats(namespace)["msgBacklog"] == backlog, "the backlog")
            assert admin.get_attachment(topic)["managed"]

            current = admin.get_stats_summary(topic)["subscriptions"]
            stored = admin.search_subscriptions(namespace)["subscriptions"]

        for subscriptions in (current, stored):
            # The last release lists the hold too.
            (billing,) = [entry for entry in subscriptions if not HOLD.fullmatch(entry["name"])]
            assert (billing["msgBacklog"], billing["backlogExact"]) == (backlog, False)
            # This broker gives no ages, so a lag can only be unknown or a lower bound.
            assert billing["lagMs"] is None or billing.get("lagExact") is False, billing

    def _check_pages(self, node: int) -> None:
        paths = ["/pulsar", "/metrics", *(f"/admin/v2/scalable-{name}" for name in LISTS)]
        for topic in map(mirror_of, (self._orders, self._invoices)):
            paths += [f"/topics/{topic}{tab}" for tab in TABS]
            paths += [f"/admin/v2/scalable/{topic}{resource}" for resource in TOPIC_RESOURCES]
            paths.append(f"/admin/v2/scalable-topics/{topic.rpartition('/')[0]}")

        for path in paths:
            # The last release redirects from the tabs that need stored messages.
            response = self._browser.get(self._urls[node] + path, follow_redirects=True)
            assert response.is_success, f"Node {node} answers {path} with {response.status_code}."
            assert response.url.path != "/login"

    def _check_no_access(self, node: int, role: str) -> None:
        topic = mirror_of(self._orders)
        namespace = topic.rpartition("/")[0]

        with self._admin(node, role) as admin:
            attempts: list[Callable[[], object]] = [
                lambda: admin.browse_messages(topic),
                lambda: admin.peek(topic, "billing"),
                lambda: admin.list_schemas(topic),
                lambda: admin.publish_messages(topic, [{"value": "forged"}]),
                lambda: admin.create_subscription(topic, "spy"),
                lambda: admin.seek(topic, "billing", 0),
                lambda: admin.clear_backlog(topic, "billing"),
                lambda: admin.delete_subscription(topic, "billing", force=True),
                lambda: admin.create_topic(f"{namespace}/other"),
                lambda: admin.delete_topic(topic, force=True),
                lambda: admin.apply_changes(
                    [{"target": namespace, "setting": "retention", "new": "1h"}], allow_disruption=True
                ),
            ]
            for attempt in attempts:
                with pytest.raises((OwnedByPulsar, NotAllowedByCluster)):
                    attempt()

    # The upgrade

    def split_without_hold(self) -> None:
        with self._admin() as admin:
            admin.split(mirror_of(self._invoices), 0)
        assert self._invoices.backlogs() == {"billing": {0: 5}}

    def wait_for_hold_of_old_split(self) -> None:
        expected = {"billing": {0: 5}, "hold": {}}
        wait_until(lambda: self._invoices.backlogs() == expected, "a hold on the segment of the old split")

    def split_with_hold(self, segment_id: int) -> None:
        with self._admin(role=OWNER) as admin:
            admin.split(mirror_of(self._orders), segment_id)
        assert "hold" in self._orders.backlogs()

    def wait_for_lag_problem(self) -> None:
        for node in range(len(self._urls)):
            with self._admin(node, OWNER) as admin:
                wait_until(
                    lambda: admin.get_diagnosis(topic=mirror_of(self._orders), kind="lag")["problems"],
                    f"node {node} to show that nobody consumes the orders",
                )

    def check_allowance(self) -> None:
        """A superuser lets the owner read messages for a moment, which allows no change."""
        topic = mirror_of(self._orders)
        with self._admin() as admin, self._admin(role=OWNER) as owner:
            admin.update_attached_cluster(CLUSTER, allows=["messages"], service_url=self._cluster.service_url)

            messages = owner.browse_messages(topic, segment_id=0)["messages"]
            assert len(messages) == len(self._sent[0])
            with pytest.raises(NotAllowedByCluster):
                owner.clear_backlog(topic, "billing")

            admin.update_attached_cluster(CLUSTER, allows=[])

    # Going back, as in docs/how-to/upgrade.md

    def prepare_to_go_back(self) -> str:
        """Let the hold of the invoices end. Return the release request of the orders, which stay managed."""
        with self._admin() as admin:
            admin.set_attachment_mode(mirror_of(self._invoices), "observe")
            assert self._invoices.consume(0, 5) == list(range(5))

        (hold,) = filter(HOLD.fullmatch, self._orders.backlogs())
        return f"DELETE /admin/v2/scalable/{self._orders.path}/subscriptions/{hold}"

    def check_split_is_refused(self, *, node: int) -> None:
        """A new node does not hand a split to an old worker, which would take no hold."""
        with self._admin(node) as admin, pytest.raises(UpgradeIncomplete):
            admin.split(mirror_of(self._orders), max(self._orders.segment_ids()))

    def drain_and_release(self, release_request: str) -> None:
        assert self._orders.segment_ids() >= self._sent.keys()
        received = {key: self._orders.consume(key, len(sent)) for key, sent in self._sent.items()}
        assert received == self._sent

        with self._admin() as admin:
            topic = mirror_of(self._orders)
            wait_until(lambda: not admin.get_subscription(topic, "billing")["msgBacklog"], "an empty backlog")

        method, path = release_request.split()
        self._pulsar_admin.request(method, path.removeprefix("/admin/v2/"))
        assert self._orders.backlogs().keys() == {"billing"}

    def wait_for_pruning(self) -> None:
        """This shows that only the hold has kept the sealed segment."""
        wait_until(lambda: 0 not in self._orders.segment_ids(), "Pulsar to prune the released segment")

    def _admin(self, node: int = 0, role: str = "admin") -> Admin:
        return Admin(self._urls[node], token(role))
