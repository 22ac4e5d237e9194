"""A role cannot join another role's subscription, and its connections end with its access."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from scalable.client import Admin, CheckpointConsumer, Producer, QueueConsumer, StreamConsumer
from scalable.domain.errors import SubscriptionForbidden
from scalable.domain.names import TopicName
from scalable.wire.frames import PROTOCOL_VERSION, Assignment, ErrorFrame, Hello, Leave, Register, Welcome
from tests.support.processes import LiveNode
from tests.support.ws.peers import raw_socket

CONSUMERS: dict[str, Callable[..., Any]] = {
    "STREAM": partial(StreamConsumer, subscription="s"),
    "QUEUE": partial(QueueConsumer, subscription="s"),
    "CHECKPOINT": partial(CheckpointConsumer, group="s"),
}
HELLO = Hello(protocol=PROTOCOL_VERSION, consumer="a", session_id="known")


@pytest.fixture
def tokens(admin: Admin, topic: str) -> dict[str, str]:
    for role in ("billing", "stranger"):
        admin.grant_on_topic(topic, role, ["consume"])
    return {role: admin.mint_token(role)["token"] for role in ("billing", "stranger")}


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("is_prepared", [False, True], ids=["created", "prepared"])
@pytest.mark.parametrize("kind", CONSUMERS)
def test_only_the_role_of_a_subscription_can_consume_it(
    live_node: LiveNode, admin: Admin, topic: str, tokens: dict[str, str], kind: Any, is_prepared: bool
) -> None:
    with Producer(live_node.url, topic, live_node.admin_token) as producer:
        producer.send("key", b"invoice")

    def receive(role: str) -> Any:
        with CONSUMERS[kind](live_node.url, topic, token=tokens[role]) as consumer:
            return consumer.receive(timeout_seconds=60).value

    if is_prepared:
        admin.create_subscription(topic, "s", kind=kind)
        with pytest.raises(SubscriptionForbidden):
            receive("stranger")
        admin.set_subscription_roles(topic, "s", ["billing"])
    assert receive("billing") == b"invoice"
    with pytest.raises(SubscriptionForbidden):
        receive("stranger")
    assert admin.get_subscription(topic, "s")["roles"] == ["billing"]


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("endpoint", ["controller", "consume", "queue", "holds"])
async def test_socket_closes_when_its_subscription_goes_to_another_role(
    live_node: LiveNode, admin: Admin, topic: str, tokens: dict[str, str], endpoint: str
) -> None:
    admin.create_subscription(
        topic, "s", kind="QUEUE" if endpoint == "queue" else "STREAM", roles=["billing"]
    )
    path = f"{endpoint}/{TopicName.parse(topic).path}/s"
    async with raw_socket(live_node, path, token=tokens["billing"]) as peer:
        await peer.send(HELLO)
        await peer.expect(Welcome)
        admin.set_subscription_roles(topic, "s", ["stranger"])
        assert await peer.close_code() == 4403
    async with raw_socket(live_node, path, token=tokens["billing"]) as peer:
        await peer.send(HELLO)
        if endpoint == "controller":
            await peer.send(Register())
        assert (await peer.wait_for(ErrorFrame)).code == "subscription_forbidden"


async def test_role_cannot_end_the_session_of_another(
    live_node: LiveNode, admin: Admin, topic: str, tokens: dict[str, str]
) -> None:
    path = f"controller/{TopicName.parse(topic).path}"
    async with raw_socket(live_node, f"{path}/s", token=tokens["billing"]) as owner:
        await owner.send(HELLO)
        await owner.send(Register())
        known = (await owner.wait_for(Assignment)).subscription_id
        hello = Hello(protocol=PROTOCOL_VERSION, consumer="a", session_id="known", subscription_id=known)
        for name, close_code in (("s", 4403), ("another", 1000)):
            async with raw_socket(live_node, f"{path}/{name}", token=tokens["stranger"]) as peer:
                await peer.send(hello)
                await peer.send(Leave())
                assert await peer.close_code() == close_code
        assert [each["connected"] for each in admin.get_subscription(topic, "s")["consumers"]] == [True]


@pytest.mark.nightly
@pytest.mark.parametrize("endpoint", ["transactions", "producers"])
async def test_socket_without_a_topic_closes_with_the_last_grant(
    live_node: LiveNode, admin: Admin, topic: str, endpoint: str
) -> None:
    admin.grant_on_topic(topic, endpoint, ["produce"])
    async with raw_socket(live_node, endpoint, token=admin.mint_token(endpoint)["token"]) as peer:
        await peer.send(HELLO)
        await peer.expect(Welcome)
        admin.grant_on_topic(topic, endpoint, ["read"])
        assert await peer.close_code() == 4403
