"""Deduplication state belongs to a role."""

import pytest

from scalable.client import Admin, Producer
from scalable.domain.names import TopicName
from scalable.services.access import users
from scalable.services.messages import streams
from tests.support.processes import LiveNode
from tests.support.storage import batch


def issue_token(admin: Admin, topic: str, role: str) -> str:
    admin.grant_on_topic(topic, role, ["produce"])
    return admin.mint_token(role)["token"]


def test_role_cannot_change_the_state_of_another(live_node: LiveNode, admin: Admin, topic: str) -> None:
    tokens = {role: issue_token(admin, topic, role) for role in ("owner", "other")}

    def list_state() -> list[tuple[str | None, int]]:
        return [(each["role"], each["lastSequence"]) for each in admin.list_producers(topic)]

    with Producer(live_node.url, topic, tokens["owner"], name="till", deduplication_expiry="close") as owner:
        owner.send("key", b"", sequence=0)
        with Producer(live_node.url, topic, tokens["other"], name="till") as other:
            assert other.last_sequence == -1
            other.send("key", b"", sequence=2**62)
        assert owner.send("key", b"", sequence=1).offset == 2
        assert list_state() == [("other", 2**62), ("owner", 1)]
        admin.delete_producer(topic, "till", role="other")
        assert list_state() == [("owner", 1)]


@pytest.mark.nightly
def test_state_is_deleted_with_its_role(live_node: LiveNode, admin: Admin, topic: str) -> None:
    for role in ("stayer", "leaver"):
        with Producer(live_node.url, topic, issue_token(admin, topic, role), name="till") as producer:
            producer.send("key", b"", sequence=0)

    users.delete_role(role="leaver", actor="admin")
    assert [state["role"] for state in admin.list_producers(topic)] == ["stayer"]


@pytest.mark.nightly
def test_each_role_inherits_state_without_a_role_once(live_node: LiveNode, admin: Admin, topic: str) -> None:
    def send(role: str, *sequences: int) -> tuple[int, int]:
        with Producer(live_node.url, topic, tokens[role], name="sink") as producer:
            last_sequence = producer.last_sequence
            for sequence in sequences:
                producer.send("key", b"", sequence=sequence)
        return last_sequence, sum(
            each["endOffset"] for each in admin.get_positions(topic)["segments"].values()
        )

    tokens = {role: issue_token(admin, topic, role) for role in ("owner", "other")}
    name, incarnation = TopicName.parse(topic), admin.get_positions(topic)["incarnation"]
    streams.append(
        name=name,
        incarnation=incarnation,
        segment_id=0,
        batches=[batch(0, 3)],
        producer="sink",
        expiry="never",
    )
    assert send("other", 2**62) == (2, 4)
    assert send("owner", 1, 2, 3) == (2, 5)
    assert [each["expiry"] for each in admin.list_producers(topic)] == ["never"] * 3
    admin.delete_producer(topic, "sink", role="owner")
    assert send("owner", 0) == (-1, 6)
