"""`scalable-topics-server serve` runs several nodes on one host."""

import signal
import sys

import psutil
import pytest
from django.core.management import CommandError, call_command
from pytest_django import Settings

from launch.ports import HOST, PortReservations
from launch.processes.process import ProcessSpec
from launch.services import is_healthy
from scalable.client import Admin
from scalable.management.commands.serve import find_listeners, find_urls
from tests.support.topology import make_topic
from tests.support.waiting import wait_until
from tools.sandbox import ProcessFactory, token

WAIT_SECONDS = 120


def test_urls_count_up_from_the_node_url(settings: Settings) -> None:
    settings.SCALABLE_NODE_URL = "https://[::1]:8443/mq"
    assert find_urls([], processes=2, port=8443) == ["https://[::1]:8443/mq", "https://[::1]:8444/mq"]
    assert find_urls([], processes=1, port=80) == ["https://[::1]:8443/mq"]
    assert find_urls(["http://a", "http://b"], processes=2, port=80) == ["http://a", "http://b"]


def test_each_node_gets_its_own_listeners(settings: Settings) -> None:
    settings.SCALABLE_BINARY_URL, settings.SCALABLE_BINARY_PORT = "pulsar://[::1]:6650", 16_650
    settings.SCALABLE_BINARY_TLS_URL, settings.SCALABLE_BINARY_TLS_PORT = "pulsar+ssl://a:6651", 6_651

    assert find_listeners(processes=2, host="::", port=80)[1] == {
        "SCALABLE_BINARY_HOST": "::",
        "SCALABLE_BINARY_URL": "pulsar://[::1]:6652",
        "SCALABLE_BINARY_PORT": "16652",
        "SCALABLE_BINARY_TLS_URL": "pulsar+ssl://a:6653",
        "SCALABLE_BINARY_TLS_PORT": "6653",
    }
    with pytest.raises(CommandError, match="overlap"):
        find_listeners(processes=2, host="::", port=6_652)


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ("--processes=0", "between 1 and"),
        ("--processes=2 --port=65535", "ports of all nodes"),
        ("--processes=2 --port=81", "its own URL"),
        ("--processes=2 --url=http://a --url=http://a/", "its own URL"),
        ("--url=a", "Invalid --url"),
    ],
)
def test_unusable_options_are_rejected(arguments: str, problem: str) -> None:
    with pytest.raises(CommandError, match=problem):
        call_command("serve", *arguments.split())


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.expected_errors("exited with status -9")
def test_each_process_is_a_node_and_is_restarted_alone(
    processes: ProcessFactory, service_environment: dict[str, str], request: pytest.FixtureRequest
) -> None:
    ports = PortReservations(HOST)
    request.addfinalizer(ports.release)
    # The operating system hands out higher ports, so other tests cannot take these.
    port = next(each for each in range(21_000, 22_000, 2) if ports.reserve(each) and ports.reserve(each + 1))
    urls = [f"http://{HOST}:{port}", f"http://{HOST}:{port + 1}"]
    server = processes.run(
        ProcessSpec(
            name="serve",
            argv=(sys.executable, "-m", "scalable", "serve", "--processes=2", "--", "--backlog", "64"),
            environment={**service_environment, "SCALABLE_NODE_URL": urls[0]},
            ready=lambda: all(is_healthy(f"{url}/readyz") for url in urls),
        )
    )
    topic = make_topic("orders", segments=8)
    with Admin(urls[0], token("admin")) as admin:

        def find_serving() -> set[str | None]:
            return {each["nodeUrl"] for each in admin.get_stats(topic.name)["layout"]["segments"].values()}

        wait_until(lambda: find_serving() == set(urls))
        children = psutil.Process(server.pid).children()
        (second,) = (child for child in children if str(port + 1) in child.cmdline())
        second.kill()
        wait_until(lambda: admin.get_health()["restarts"] and is_healthy(f"{urls[1]}/readyz"))
        assert [each["name"] for each in admin.get_health()["restarts"]] == [urls[1]]
    children = psutil.Process(server.pid).children()
    server.send_signal(signal.SIGTERM)
    assert server.wait(WAIT_SECONDS) == 0
    assert len(children) == 2
    assert not any(child.is_running() for child in children)
