"""A gateway's redirect or sign-in page is never a success."""

from collections.abc import Callable, Iterator

import pytest

from scalable.cli.exit_codes import UNREACHABLE
from scalable.cli.root import run
from scalable.client import Admin, ConnectionLost
from scalable.client.connection import open_connection
from scalable.client.nodes import ServiceAddress
from scalable.domain.names import TopicName
from scalable.wire.frames import PROTOCOL_VERSION, Hello
from tests.support.fixed_answers import answering

TOPIC = TopicName("public", "default", "orders")
SIGN_IN = "https://login.invalid/start"
HTML = {"Content-Type": "text/html; charset=utf-8"}
ANSWERS: dict[str, tuple[int, dict[str, str], bytes]] = {
    "redirect": (302, {"Location": f"{SIGN_IN}?state=secret"}, b""),
    "redirect with JSON": (307, {"Location": SIGN_IN, "Content-Type": "application/json"}, b"{}"),
    "page": (200, HTML, b"<html>Sign in</html>"),
    "challenge": (202, HTML, b""),
    "empty": (200, {}, b""),
}
CALLS: list[Callable[[Admin], object]] = [
    lambda admin: admin.create_topic(TOPIC),
    lambda admin: admin.pause_subscription(TOPIC, "billing"),
    lambda admin: admin.revoke_token("leaked"),
    lambda admin: admin.delete_namespace("public/default"),
    lambda admin: admin.get_topic(TOPIC),
    lambda admin: admin.get_job_file("job", "results.csv"),
    lambda admin: admin.get_metrics(),
]


@pytest.fixture(params=ANSWERS)
def gateway_url(request: pytest.FixtureRequest) -> Iterator[str]:
    with answering(*ANSWERS[request.param]) as url:
        yield url


def test_admin_raises(gateway_url: str) -> None:
    with Admin(gateway_url, "token") as admin:
        for call in CALLS:
            with pytest.raises(ConnectionLost, match=r"not by a node.*gateway") as caught:
                call(admin)
            assert "secret" not in str(caught.value)


def test_command_fails(gateway_url: str, capsys: pytest.CaptureFixture[str]) -> None:
    status = run(["--url", gateway_url, "--token", "token", "topics", "create", "orders"])

    printed = capsys.readouterr()
    assert (status, printed.out) == (UNREACHABLE, "")
    assert "not by a node" in printed.err


async def test_redirected_socket_names_the_sign_in_page() -> None:
    with answering(*ANSWERS["redirect"]) as url, pytest.raises(ConnectionLost, match=f"to {SIGN_IN}, and"):
        await open_connection(
            ServiceAddress(url, ""), "lookup", TOPIC, hello=Hello(protocol=PROTOCOL_VERSION)
        )
