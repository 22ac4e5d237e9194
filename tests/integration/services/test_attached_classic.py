"""The classic topics of a real broker."""

import json
import time
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import quote

import pytest

from scalable.pulsar.admin import PulsarAdmin
from tests.support.attached import poll
from tests.support.classic_topics import CLASSIC_TOPICS, ClassicTopics, list_in_every_poll
from tests.support.pulsar import PulsarCluster
from tests.support.rest.client import ROOT, Rest

pytestmark = pytest.mark.django_db(transaction=True)

WAIT_SECONDS = 30


class Attached:
    """A namespace of the cluster `prod`, which may create topics and change policies."""

    def __init__(self, rest: Rest, pulsar: ClassicTopics) -> None:
        self.rest, self.pulsar = rest, pulsar
        self.namespace = f"pulsar.prod.{pulsar.namespace}"

    def list(self) -> dict[str, Any]:
        poll()
        return {topic["name"]: topic for topic in self.rest.json(CLASSIC_TOPICS)["topics"]}

    def wait_for(self, name: str, condition: Callable[[Any], object]) -> Any:
        """Return a topic's row once the broker's report meets a condition."""
        deadline = time.monotonic() + WAIT_SECONDS
        while not condition(topic := self.list()[name]):
            assert time.monotonic() < deadline, topic
            time.sleep(0.3)
        return topic

    def open(self, name: str) -> Any:
        return self.rest.json(f"{CLASSIC_TOPICS}/{self.namespace}/{quote(name, safe='')}")


@pytest.fixture
def attached(
    pulsar_cluster: PulsarCluster, pulsar_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Attached]:
    list_in_every_poll(monkeypatch)
    rest = Rest()
    settings = {"adminUrl": pulsar_cluster.admin_url, "namespaces": [pulsar_namespace]}
    rest.call("PUT", "/admin/v2/scalable-attachments/prod", {**settings, "allows": ["topics", "policies"]})
    with ClassicTopics(pulsar_cluster, pulsar_namespace) as pulsar:
        yield Attached(rest, pulsar)


@pytest.mark.nightly
def test_busy_topic_is_one_row_with_its_reasons_and_blocking_clients(attached: Attached) -> None:
    attached.pulsar.create("events", partitions=2)
    attached.pulsar.start_skewed_traffic("events", consumers=3)

    topic = attached.wait_for("events", lambda topic: len(topic["reasons"] or ()) == 2)

    assert list(attached.list()) == ["events"]
    assert topic["partitionCount"] == 2
    assert all(topic["stats"][figure] > 0 for figure in ("msgRateIn", "msgBacklog", "storageSize"))
    assert [reason["kind"] for reason in topic["reasons"]] == ["hot_partition", "idle_consumers"]
    assert topic["blockingClientCount"] == 4
    assert {group["hasV5Client"] for group in topic["blockingClients"]} == {False}

    details = attached.open("events")
    assert sorted(partition["msgBacklog"] > 0 for partition in details["partitions"]) == [False, True]
    assert [(each["name"], each["consumerCount"]) for each in details["subscriptions"]] == [("etl", 3)]
    assert [(each["subscription"], each["count"]) for each in details["clients"]] == [(None, 1), ("etl", 3)]


@pytest.mark.nightly
def test_unloaded_topic_is_unknown_until_it_is_opened(attached: Attached) -> None:
    attached.pulsar.create("a b+c")
    attached.pulsar.leave_backlog("a b+c", messages=3)
    attached.wait_for("a b+c", lambda topic: topic["stats"])

    attached.pulsar.call("PUT", "a b+c", "/unload")
    attached.wait_for("a b+c", lambda topic: topic["stats"] is None)
    time.sleep(2.5)  # The broker's next report would show a topic that those polls had loaded.

    assert attached.list()["a b+c"]["stats"] is None
    assert attached.open("a b+c")["stats"]["msgBacklog"] == 3


@pytest.mark.nightly
@pytest.mark.parametrize("partitions", [0, 2])
def test_migrated_topic_leaves_the_list(attached: Attached, partitions: int) -> None:
    attached.pulsar.create("events", partitions=partitions)
    assert list(attached.list()) == ["events"]

    attached.pulsar.admin.request("POST", f"scalable/{attached.pulsar.namespace}/events/migrate")

    assert attached.list() == {}


def test_scalable_topic_cannot_take_a_classic_name(attached: Attached) -> None:
    attached.pulsar.create("plain")
    attached.pulsar.create("events", partitions=2)

    for name in ("plain", "events", "events-partition-1", "other-partition-0", "__change_events"):
        refusal = attached.rest.error("PUT", f"{ROOT}/{attached.namespace}/{name}")
        assert refusal == (409, "classic_name_taken"), name

    assert attached.pulsar.admin.get(f"scalable/{attached.pulsar.namespace}") == []
    assert attached.rest.call("PUT", f"{ROOT}/{attached.namespace}/free").status_code == 204


def test_namesake_is_told_only_to_those_who_may_list_it(attached: Attached) -> None:
    admin: PulsarAdmin = attached.pulsar.admin
    attached.pulsar.create("events")
    for name in ("events", "orders"):
        admin.request("PUT", f"scalable/{attached.pulsar.namespace}/{name}")
    assert list(attached.list()) == ["events"]
    topics = f"{ROOT}/{attached.namespace}"
    attached.rest.call("POST", f"{topics}/events/permissions/owner", ["admin"])

    assert attached.rest.json(f"{topics}/events/attachment")["classicNamesake"] is True
    assert attached.rest.json(f"{topics}/orders/attachment")["classicNamesake"] is False
    assert Rest("owner").json(f"{topics}/events/attachment")["classicNamesake"] is None


@pytest.mark.nightly
def test_preview_of_a_namespace_names_even_its_newest_classic_topics(attached: Attached) -> None:
    attached.pulsar.create("events", partitions=2)
    poll()
    attached.pulsar.create("newest")

    change = {"target": attached.namespace, "setting": "messageTtl", "new": "1 min"}
    preview = attached.rest.call(
        "POST", "/admin/v2/configuration/changes?preview=true", {"changes": [change]}
    )

    assert "classic topics without a value of their own: events, newest" in json.dumps(preview.json())
