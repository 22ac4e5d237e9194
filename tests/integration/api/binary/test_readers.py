"""Every kind of consumer appears among a topic's readers."""

from contextlib import closing

import pulsar
import pytest

from scalable.client import Admin, CheckpointConsumer, Producer, QueueConsumer, StreamConsumer
from scalable.services.access.authorization import mint_token
from tests.support.classic import EARLIEST, name_of
from tests.support.processes import LiveNode
from tests.support.rest.client import ROOT, Rest
from tests.support.topology import make_topic
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

SDK_CONSUMERS = {"stream": StreamConsumer, "queue": QueueConsumer, "checkpoint": CheckpointConsumer}
CLASSIC_TYPES = ("Exclusive", "Shared", "KeyShared")
ROLES = (*SDK_CONSUMERS, *CLASSIC_TYPES, "reader")


@pytest.mark.nightly
def test_consumers_are_recorded_once_they_receive_a_message(live_node: LiveNode) -> None:
    topic, url = make_topic(segments=1), live_node.url
    timeout_ms = int(TIMEOUT_SECONDS * 1000)

    def connect(role: str) -> closing[pulsar.Client]:
        return closing(pulsar.Client(url, pulsar.AuthenticationToken(mint_token(role=role))))

    def list_readers() -> dict[str, int]:
        return {
            read["actor"]: read["hours"] for read in Rest().json(f"{ROOT}/{topic.name.path}/reads")["reads"]
        }

    with Admin(url, live_node.admin_token) as admin:
        for role in (*ROLES, "idle"):
            admin.grant_on_topic(topic.name, role, ["consume", "read"])
    with StreamConsumer(url, topic.name, "idle", mint_token(role="idle")):
        pass
    with Producer(url, topic.name, live_node.admin_token) as producer:
        producer.send("key", b"value")

    for role, consumer_class in SDK_CONSUMERS.items():
        subscription = {"group" if role == "checkpoint" else "subscription": role}
        token = mint_token(role=role)
        with consumer_class(
            url, topic.name, token=token, initial_position="earliest", **subscription
        ) as consumer:
            assert consumer.receive(timeout_seconds=TIMEOUT_SECONDS).value == b"value"
    for role in CLASSIC_TYPES:
        with connect(role) as client:
            kind = getattr(pulsar.ConsumerType, role)
            client.subscribe(name_of(topic), role, kind, initial_position=EARLIEST).receive(timeout_ms)
    with connect("reader") as client:
        client.create_reader(name_of(topic), pulsar.MessageId.earliest).read_next(timeout_ms)

    wait_until(lambda: list_readers() == dict.fromkeys(ROLES, 1), "one event for each consumer")
    events = Rest().json("/admin/v2/audit?action=topic.read")["events"]
    assert {(event["address"], event["after"]["operation"]) for event in events} == {("127.0.0.1", "consume")}
