"""Secrets stay out of the SDK's debug log, and out of the variables that error trackers record."""

import inspect
import logging
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from launch.ports import free_port
from scalable import client
from scalable.client import (
    Admin,
    AsyncAdmin,
    AsyncProducer,
    ConnectionLost,
    Producer,
    QueueConsumer,
    ScalableError,
    StreamConsumer,
    TokenFile,
    TransactionClient,
    Unauthenticated,
)
from tests.support.processes import LiveNode

pytestmark = pytest.mark.core

SECRET = "not-for-error-reports"
MISSING_TOPIC = "public/missing/orders"
CLASSES_WITH_TOKEN = [
    exported
    for exported in (getattr(client, name) for name in client.__all__)
    if inspect.isclass(exported) and "token" in inspect.signature(exported.__init__).parameters
]


def get_missing_topic(url: str, token: Any) -> None:
    with Admin(url, token, timeout_seconds=5) as admin:
        admin.get_topic(MISSING_TOPIC)


CALLS: dict[str, Callable[[str, Any], object]] = {
    "producer": lambda url, token: Producer(url, MISSING_TOPIC, token),
    "stream": lambda url, token: StreamConsumer(url, MISSING_TOPIC, "s", token),
    "queue": lambda url, token: QueueConsumer(url, MISSING_TOPIC, "s", token),
    "admin": get_missing_topic,
}


def find_leaks(error: BaseException | None, secret: str) -> Iterator[str]:
    """Yield the places with the secret in a chain of exceptions. Unlike Sentry, this filters no names."""
    if error is None:
        return
    if secret in repr(error):
        yield type(error).__name__

    traceback = error.__traceback__
    while traceback is not None:
        frame = traceback.tb_frame
        if frame.f_code.co_filename != __file__:
            names = [name for name, value in frame.f_locals.items() if secret in repr(value)]
            yield from (f"{frame.f_code.co_qualname}: {name}" for name in names)
        traceback = traceback.tb_next

    yield from find_leaks(error.__cause__ or error.__context__, secret)


@pytest.mark.parametrize("client_class", CLASSES_WITH_TOKEN)
def test_constructor_hides_malformed_token(client_class: type[Any]) -> None:
    names = {"topic": "orders", "namespace": "public/default", "subscription": "s", "group": "g"}
    parameters = inspect.signature(client_class).parameters
    arguments = {name: value for name, value in names.items() if name in parameters}

    with pytest.raises(ValueError, match="The token must be") as raised:
        client_class(token=f"{SECRET}\n", **arguments)
    assert not list(find_leaks(raised.value, SECRET))


@pytest.mark.parametrize("source", ["argument", "variable", "file"])
def test_refusals_hide_token(
    live_node: LiveNode, source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for token, error_class in ((live_node.admin_token, ScalableError), (SECRET, Unauthenticated)):
        monkeypatch.setenv("SCALABLE_TOKEN", token)
        (tmp_path / "token").write_text(token)
        given = {"argument": token, "variable": None, "file": TokenFile(tmp_path / "token")}[source]

        for name, call in CALLS.items():
            with pytest.raises(error_class) as raised:
                call(live_node.url, given)
            assert not list(find_leaks(raised.value, token)), name


@pytest.mark.parametrize("is_listening", [False, True])
async def test_network_failures_hide_token(is_listening: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scalable.client.nodes.OPEN_TIMEOUT_SECONDS", 0.1)
    monkeypatch.setattr("scalable.client.connection.START_RETRY_SECONDS", 0.1)

    with socket.create_server(("127.0.0.1", 0)) as silent_server:
        url = f"http://127.0.0.1:{silent_server.getsockname()[1] if is_listening else free_port()}"
        with pytest.raises(ConnectionLost) as producer_failure:
            await AsyncProducer(url, MISSING_TOPIC, SECRET).start(None)
        async with AsyncAdmin(url, SECRET, timeout_seconds=0.1) as admin:
            with pytest.raises(ConnectionLost) as admin_failure:
                await admin.get_topic(MISSING_TOPIC)

    assert not list(find_leaks(producer_failure.value, SECRET))
    assert not list(find_leaks(admin_failure.value, SECRET))


@pytest.mark.parametrize(
    "call",
    [
        lambda admin: admin.create_user("ada", SECRET),
        lambda admin: admin.update_user("ada", password=SECRET),
        lambda admin: admin.change_password(SECRET, SECRET),
        lambda admin: admin.set_peer("west", url="https://west", token=SECRET, client_key=SECRET),
        lambda admin: admin.attach_cluster("old", "https://old", token=SECRET),
        lambda admin: admin.update_attached_cluster("old", token=SECRET),
        lambda admin: admin.create_webhook("chat", f"https://chat/{SECRET}"),
        lambda admin: admin.update_webhook("chat", url=f"https://chat/{SECRET}"),
    ],
)
async def test_admin_hides_secret_arguments(call: Callable[[AsyncAdmin], Any]) -> None:
    async with AsyncAdmin(f"http://127.0.0.1:{free_port()}", "") as admin:
        with pytest.raises(ConnectionLost) as raised:
            await call(admin)
    assert not list(find_leaks(raised.value, SECRET))


def test_debug_log_has_no_secret(
    live_node: LiveNode, admin: Admin, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    for name in ("httpx", "httpcore"):  # The server's settings have raised their levels.
        caplog.set_level(logging.DEBUG, name)

    admin.create_user("ada", SECRET)
    admin.grant_on_topic(topic, "app", ["produce", "consume"])
    token = admin.mint_token("app")["token"]
    with (
        Producer(live_node.url, topic, token) as producer,
        StreamConsumer(live_node.url, topic, "s", token) as consumer,
        TransactionClient(live_node.url, token) as transactions,
    ):
        with transactions.begin() as transaction:
            producer.send("k", "v", transaction=transaction)
        consumer.receive(60)

    assert "send_request_headers" in caplog.text
    assert not [secret for secret in (SECRET, token, live_node.admin_token) if secret in caplog.text]
