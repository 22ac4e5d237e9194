"""Short forms, serializers and null values."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from scalable import client
from scalable.client import JSON, Admin, DeserializationError, InvalidName, Producer, SerializationError
from tests.support.processes import LiveNode


@pytest.fixture
def name(live_node: LiveNode, topic: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The topic's bare name, with the URL and token in the environment."""
    (tmp_path / "token").write_text(f"{live_node.admin_token}\n")
    monkeypatch.setenv("SCALABLE_URL", live_node.url)
    monkeypatch.setenv("SCALABLE_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.delenv("SCALABLE_TOKEN", raising=False)
    return topic.rpartition("/")[2]


def test_null_differs_from_empty(name: str) -> None:
    with Admin() as admin, Producer(topic=name, compression="zstd") as producer:
        admin.create_subscription(f"public/default/{name}", "s")
        for value in (None, b"", "é", None):
            producer.submit("k", value, properties={"a": "b"})
        producer.flush()
        assert [message["value"] for message in admin.peek(name, "s", count=4)] == [None, "", "w6k=", None]


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["Stream", "Checkpoint", "Queue", "MultiTopicStream", "MultiTopicQueue"])
def test_consumer_decodes_values_and_survives_a_bad_one(admin: Admin, name: str, kind: str) -> None:
    admin.set_properties(name, {"test": name})
    with Producer(topic=name) as raw, Producer(topic=name, serializer=JSON) as producer:
        raw.send("k", "not JSON")
        with pytest.raises(SerializationError):
            producer.send("k", object())
        for value in ({"n": 1}, None, ""):
            producer.submit("k", value)
    source = (
        {"namespace": "public/default", "properties": {"test": name}} if "Multi" in kind else {"topic": name}
    )
    create: Callable[..., Any] = getattr(client, f"{kind}Consumer")
    with create(
        serializer=JSON, **source, **{"group" if kind == "Checkpoint" else "subscription": "s"}
    ) as consumer:
        with pytest.raises(DeserializationError) as raised:
            consumer.receive(60)
        assert raised.value.message.value == b"not JSON"
        values = []
        for message in consumer:
            values.append(message.value)
            if kind != "Checkpoint":
                consumer.acknowledge(message)
            if len(values) == 3:
                consumer.close()
    assert values == [{"n": 1}, None, ""]


def test_topic_in_place_of_url_names_the_remedy() -> None:
    with pytest.raises(InvalidName, match='topic="orders"'):
        Producer("orders")
