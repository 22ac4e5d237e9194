"""A redrive's target and its progress reach the peer."""

from collections.abc import Iterator
from typing import Any

import pytest

from scalable.client import Admin
from scalable.db.prepared import execute
from scalable.metadata.replication import links
from scalable.metadata.versions import BUILD
from scalable.models import ReplicationLink, Subscription, Topic, TopicStats
from scalable.replicator import LinkReplicator
from scalable.services import retention
from scalable.services.diagnosis import runs
from scalable.services.replication import subscriptions
from scalable.services.stats.collector import collect_stats
from tests.support.processes import token
from tests.support.replication import TOPIC, Link, Site
from tests.support.rest.client import Rest

LETTERS = "orders-mail-DLQ"
OWNER = f"replicator@{BUILD}"


@pytest.fixture
def admins(east: Site, west: Site, link: Link) -> Iterator[tuple[Admin, Admin]]:
    """Both sites have the subscriptions `mail` and `payments`, and only `mail` may become replicated."""
    west.create_topic(segments=2)
    with Admin(east.url, token("admin")) as on_east, Admin(west.url, token("admin")) as on_west:
        on_east.create_topic(LETTERS)
        on_east.create_subscription(TOPIC, "mail", kind="QUEUE")
        for admin in (on_east, on_west):
            admin.create_subscription(TOPIC, "payments")
        yield on_east, on_west


def fail(admin: Admin, *keys: str) -> None:
    admin.publish_messages(LETTERS, [{"key": key, "value": "job"} for key in keys])


def replicate(east: Site, west: Site) -> None:
    """Send the messages of all topics, and then the progress."""
    for _ in range(2):
        with east:
            ReplicationLink.objects.update(lease_expires_at=None)
            for lease in links.acquire_leases(OWNER, lease_seconds=3600):
                replicator = LinkReplicator(lease)
                assert any(replicator.step() for _ in range(20))
    with west:
        subscriptions.sweep(seconds=60)


def find_unhandled(site: Site) -> list[int]:
    with site:
        TopicStats.objects.update(due_at_ms=0)
        collect_stats()
        runs.diagnose()
        problems = Rest().json("/admin/v2/scalable-problems")["problems"]
    return [problem["details"]["messages"] for problem in problems if problem["kind"] == "dead_letters"]


def waiting(admin: Admin, subscription: str) -> list[Any]:
    return sorted(message["key"] or "" for message in admin.peek(TOPIC, subscription, count=100))


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("is_replicated_first", [True, False])
def test_redrive_ends_the_problem_on_both_sides_and_repeats_nothing(
    east: Site, west: Site, admins: tuple[Admin, Admin], is_replicated_first: bool
) -> None:
    on_east, on_west = admins
    if is_replicated_first:
        on_east.create_subscription(TOPIC, "mail", kind="QUEUE", replicated=True)
    fail(on_east, "a", "b", "c")
    replicate(east, west)
    assert find_unhandled(east) == [3]
    assert find_unhandled(west) == ([] if is_replicated_first else [3])  # A standby leaves them to its peer.

    on_east.redrive(TOPIC, "mail")
    on_east.create_subscription(TOPIC, "mail", kind="QUEUE", replicated=True)
    on_east.publish_messages(TOPIC, [{"key": "new", "value": "job"}])
    replicate(east, west)

    assert find_unhandled(east) == find_unhandled(west) == []
    for admin in admins:
        assert (waiting(admin, "mail"), waiting(admin, "payments")) == (["a", "b", "c", "new"], ["new"])

    fail(on_west, "d")  # East is lost, and a job fails on west.
    assert on_west.redrive(TOPIC, "mail")["redriven"] == 1
    with west:
        assert not Subscription.objects.get(topic__name=LETTERS).holds_pruning


@pytest.mark.nightly
def test_peer_keeps_dead_letters_in_a_topic_of_any_name(east, west, link):
    origins = {"a": {}, "b": {"original-topic": "jobs"}, "c": {}}
    with Admin(east.url, token("admin")) as admin:
        for key, origin in origins.items():
            admin.publish_messages(TOPIC, [{"key": key, "value": "job", "properties": origin}])
    link.drain()

    with west:
        Topic.objects.update(retention_seconds=60, checked_offsets=dict.fromkeys(range(8), 3))
        execute("UPDATE segment_batch SET appended_at = appended_at - interval '30 days' RETURNING 1")
        retention.sweep_topic(incarnation=Topic.objects.get(name=TOPIC.name).pk)
    with Admin(west.url, token("admin")) as admin:
        assert "b" in [message["key"] for message in admin.browse_messages(TOPIC)["messages"]]
