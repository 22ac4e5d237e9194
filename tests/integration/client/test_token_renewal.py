"""Clients with a token supplier outlive their tokens."""

import logging
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from scalable.client import Admin, Producer, StreamConsumer, TokenFile, Unauthenticated, credentials
from scalable.services.access.authorization import mint_token
from tests.support.processes import LiveNode


@pytest.mark.slow
def test_clients_keep_their_place_until_renewal_fails(
    live_node: LiveNode,
    admin: Admin,
    topic: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    admin.grant_on_topic(topic, "app", ["produce", "consume"])
    first, second = admin.mint_token("app"), admin.mint_token("app")
    path, failed = tmp_path / "token", threading.Event()
    path.write_text(first["token"])

    def supply() -> str:
        try:
            return path.read_text()
        except OSError:
            failed.set()
            raise

    url = live_node.url
    with (
        Admin(url, TokenFile(path)) as rest,
        Producer(url, topic, supply) as producer,
        StreamConsumer(url, topic, "s", TokenFile(path)) as consumer,
    ):
        rest.get_topic(topic)
        producer.send("k", "before")
        assert consumer.receive(60).value == b"before"
        path.unlink()
        admin.revoke_token(first["id"])
        assert failed.wait(60)
        pending = producer.submit("k", "during")
        path.write_text(second["token"])
        assert pending.result(60).offset == 1
        assert consumer.receive(60).value == b"during"
        assert rest.get_topic(topic)["name"] == topic
        producer.close()
        warnings = [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]
        assert not [each for each in warnings if each.startswith("Producer")]

        monkeypatch.setattr(credentials, "RENEWAL_TIMEOUT_SECONDS", 0)
        admin.revoke_token(second["id"])
        with pytest.raises(Unauthenticated):
            consumer.receive(60)


def test_supplier_that_never_worked_fails_the_start(live_node: LiveNode, topic: str, tmp_path: Path) -> None:
    with pytest.raises(Unauthenticated, match="malformed"):
        Producer(live_node.url, topic, lambda: "wrong")
    with pytest.raises(Unauthenticated, match="supplier failed"):
        Producer(live_node.url, topic, TokenFile(tmp_path / "missing"))


@pytest.mark.nightly
def test_admin_does_not_reuse_an_expired_token(live_node: LiveNode, monkeypatch: pytest.MonkeyPatch) -> None:
    supplied = iter([mint_token(role="first", ttl_seconds=600), mint_token(role="second")])
    with Admin(live_node.url, lambda: next(supplied)) as admin:
        assert [admin.get_identity()["role"] for _ in range(2)] == ["first", "first"]

        monkeypatch.setattr(credentials, "time", SimpleNamespace(time=lambda: time.time() + 600))
        assert admin.get_identity()["role"] == "second"
