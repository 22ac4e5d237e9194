"""What the users of an attached Pulsar cluster see while the installation changes its version."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import get_args

import httpx
import pytest

from scalable.cli.root import run
from scalable.client import Admin
from scalable.domain.attached.topics import HOLD, Allowance
from scalable.domain.errors import (
    Forbidden,
    NotAllowedByCluster,
    OwnedByPulsar,
    ScalableError,
    UpgradeIncomplete,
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


def list_holds(topic: PulsarTopic) -> list[str]:
    return list(filter(HOLD.fullmatch, topic.backlogs()))


class AttachedPulsar:
    """Three managed topics, each with a backlog on the subscription `billing`, which a consumer has created.

    The last release splits all three, and so takes their holds. `invoices` has a retention from the start,
    `orders` gets one after the upgrade, and `refunds` never does.
    """

    def __init__(
        self, cluster: PulsarCluster, pulsar_admin: PulsarAdmin, browser: httpx.Client, *, urls: Sequence[str]
    ) -> None:
        self._cluster = cluster
        self._browser = browser
        self._urls = urls

        self._topics = self._invoices, self._orders, self._refunds = [
            PulsarTopic(cluster, pulsar_admin, f"{cluster.create_namespace()}/{name}")
            for name in ("invoices", "orders", "refunds")
        ]
        self._sent: dict[PulsarTopic, dict[int, list[int]]] = defaultdict(lambda: defaultdict(list))
        """Each topic's sequence ids, by segment id."""
        self._holds: dict[PulsarTopic, str] = {}
        """The holds that must exist."""

        self.expected_problems = {
            (cause, mirror_of(topic))
            for cause in ("no_consumers", "leftover_hold", "long_hold")
            for topic in self._topics
        }
        """The causes and resources of the problems that may have occurred so far."""
        self.expected_problems |= {
            ("no_retention", namespace_of(topic)) for topic in (self._orders, self._refunds)
        }

    def attach(self) -> None:
        self._invoices.set_namespace_retention(minutes=RETENTION_MINUTES)
        for topic in self._topics:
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
        """Send more messages. Every node must show them, and give each role the same access."""
        for topic in self._topics:
            segment_id = max(topic.segment_ids())
            topic.publish(segment_id, MESSAGES_PER_CHECK)
            self._sent[topic][segment_id] += range(MESSAGES_PER_CHECK)

        for node in range(len(self._urls)):
            for topic in self._topics:
                self._check_figures(node, topic)
            self._check_pages(node)
            self._check_access(node)
        self._check_holds()

    def _check_figures(self, node: int, topic: PulsarTopic) -> None:
        namespace = namespace_of(topic)
        backlog = sum(map(len, self._sent[topic].values()))

        with self._admin(node, OWNER) as admin:
            # This figure is the last to follow, because the collector stores it after the poll.
            wait_until(lambda: admin.get_cluster_stats(namespace)["msgBacklog"] == backlog, "the backlog")
            current = admin.get_stats_summary(mirror_of(topic))["subscriptions"]
            stored = admin.search_subscriptions(namespace)["subscriptions"]

        for subscriptions in (current, stored):
            # Only this version lists the hold.
            (billing,) = [entry for entry in subscriptions if not HOLD.fullmatch(entry["name"])]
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

            known_to_both = [allowance for allowance in get_args(Allowance) if allowance != "migrations"]
            superuser.update_attached_cluster(CLUSTER, allows=known_to_both)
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
            lambda: admin.delete_subscription(topic, self._holds.get(self._refunds, "billing")),
            lambda: admin.create_topic(f"{namespace}/other"),
            lambda: admin.delete_topic(topic, force=True),
            lambda: set_retention(namespace),
            lambda: set_retention(topic),
        ]

    def _check_refused(self, attempts: Sequence[Callable[[], object]]) -> None:
        for attempt in attempts:
            with pytest.raises((Forbidden, NotAllowedByCluster, OwnedByPulsar)):
                attempt()

    def _check_holds(self) -> None:
        for topic in self._topics:
            expected = [self._holds[topic]] if topic in self._holds else []
            assert list_holds(topic) == expected, topic.path

    # The upgrade

    def take_holds(self) -> None:
        """Let a worker of the last release split each topic."""
        for topic in self._topics:
            self._split_with_hold(topic)

    def check_old_worker_is_awaited(self, *, node: int) -> None:
        """Only an old worker stands between the invoices and a split, or the release of their hold."""
        self._wait_for_obstacle(self._orders, "no_retention", node=node)
        self._wait_for_obstacle(self._invoices, None, node=node)
        with pytest.raises(UpgradeIncomplete):
            self._split(self._invoices, node=node)

        self._wait_for_polls(self._invoices)
        self._check_holds()

    def check_retention_is_needed(self, *, new_node: int, old_node: int) -> None:
        """With new workers, only the invoices lose their hold and can be split, through either node."""
        self._wait_for_release(self._invoices)
        for node in (new_node, old_node):
            self._split(self._invoices, node=node)
            # The old node accepts this request, and the worker refuses it.
            with pytest.raises(ScalableError, match="has no retention"):
                self._split(self._orders, node=node)
        assert self._orders.segment_ids() == {0, 1, 2}

        self._wait_for_problems({"no_retention", "leftover_hold"}, self._orders)
        self._check_holds()

    def set_missing_retention(self) -> None:
        """Follow the advice of the orders' problems."""
        self._orders.set_namespace_retention(minutes=RETENTION_MINUTES)
        self._wait_for_release(self._orders)
        self._wait_for_problems(set(), self._orders)

        self._split(self._orders)
        self._check_holds()

    # Going back, as in docs/how-to/upgrade.md

    def leave_manage(self) -> None:
        with self._admin() as admin:
            admin.update_attached_cluster(CLUSTER, mode="observe")
            admin.set_attachment_mode(mirror_of(self._refunds), None)

            def count_hand_backs() -> int:
                return len(admin.list_audit_events(action="pulsar.hand_back"))

            wait_until(lambda: count_hand_backs() == len(self._topics), "Pulsar's autoscaler to be restored")

        # The guide calls these false alarms.
        for topic in self._topics:
            self.expected_problems.add(("backlog_at_risk", namespace_of(topic)))
            self.expected_problems.add(("pruned_backlog", mirror_of(topic)))

    def drain(self) -> None:
        """Receive every message. The last release then ends the hold that has outlasted the upgrade."""
        for topic in self._topics:
            sent = self._sent[topic]
            assert topic.segment_ids() >= sent.keys()
            received = {segment_id: topic.consume(segment_id, len(sent[segment_id])) for segment_id in sent}
            assert received == sent

        self._wait_for_release(self._refunds)

    # Helpers

    def _split(self, topic: PulsarTopic, *, node: int = 0) -> None:
        with self._admin(node, OWNER) as admin:
            admin.split(mirror_of(topic), max(topic.segment_ids()))

    def _split_with_hold(self, topic: PulsarTopic) -> None:
        with self._admin() as admin:
            wait_until(lambda: admin.get_attachment(mirror_of(topic))["managed"], "the takeover")
        self._split(topic)
        (self._holds[topic],) = list_holds(topic)

    def _wait_for_release(self, topic: PulsarTopic) -> None:
        hold = self._holds.pop(topic)
        with self._admin() as admin:
            (event,) = wait_until(
                lambda: admin.list_audit_events(action="pulsar.release", target=mirror_of(topic)),
                f"the release of the hold of {topic.path}",
            )
        assert event["before"] == {"hold": hold}
        assert list_holds(topic) == []

    def _wait_for_obstacle(self, topic: PulsarTopic, cause: str | None, *, node: int) -> None:
        def read_cause(admin: Admin) -> str | None:
            obstacle = admin.get_attachment(mirror_of(topic))["obstacle"]
            return obstacle["cause"] if obstacle else None

        with self._admin(node) as admin:
            wait_until(lambda: read_cause(admin) == cause, f"the obstacle of {topic.path} to be {cause}")

    def _wait_for_polls(self, topic: PulsarTopic) -> None:
        """Wait for enough polls that each worker has probably made one."""
        times_ms = set()

        def count_polls(admin: Admin) -> int:
            times_ms.add(admin.get_attachment(mirror_of(topic))["polledAtMs"])
            return len(times_ms)

        with self._admin() as admin:
            wait_until(lambda: count_polls(admin) > 3, f"three more polls of {topic.path}")

    def _wait_for_problems(self, causes: set[str], topic: PulsarTopic) -> None:
        """Wait until every node shows these problems of a topic and its namespace, apart from the lag."""

        def list_causes(admin: Admin) -> set[str]:
            return {
                problem["details"]["cause"]
                for problem in admin.get_diagnosis()["problems"]
                if problem["resource"] in {mirror_of(topic), namespace_of(topic)} and problem["kind"] != "lag"
            }

        for node in range(len(self._urls)):
            with self._admin(node, OWNER) as admin:
                wait_until(lambda: list_causes(admin) == causes, f"node {node} to show the problems {causes}")

    def _admin(self, node: int = 0, role: str = "admin") -> Admin:
        return Admin(self._urls[node], token(role))
