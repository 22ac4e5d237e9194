"""A Unix time in seconds is refused wherever milliseconds are meant."""

import time

import pytest

from scalable.client import QueueConsumer, StreamConsumer
from scalable.domain.errors import InvalidParameter
from tests.support.rest.client import NAMESPACE

ORDERS = f"{NAMESPACE}/orders"
SECONDS = int(time.time())


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("POST", f"{ORDERS}/subscriptions/billing/seek?timestamp="),
        ("PUT", f"{ORDERS}/subscriptions/new?timestamp="),
        ("GET", f"{ORDERS}/messages?sinceMs="),
        ("GET", f"{ORDERS}/messages?untilMs="),
        ("GET", f"{ORDERS}/checkpointAt?timestamp="),
    ],
)
def test_query_takes_milliseconds_and_zero_but_no_seconds(rest, method, path):
    rest.call("PUT", ORDERS)
    rest.call("PUT", f"{ORDERS}/subscriptions/billing")

    assert f"such as {SECONDS}000" in rest.call(method, f"{path}{SECONDS}").json()["reason"]
    assert [rest.call(method, f"{path}{time_ms}").status_code < 300 for time_ms in (0, SECONDS * 1000)] == [
        True
    ] * 2


def test_delivery_time_in_seconds_stores_nothing(rest):
    rest.call("PUT", ORDERS)

    response = rest.call(
        "POST", f"{ORDERS}/messages", [{"value": "a"}, {"value": "b", "deliverAtMs": SECONDS}]
    )
    assert "looks like seconds" in response.json()["reason"]
    assert rest.json(f"{ORDERS}/messages")["messages"] == []


@pytest.mark.nightly
@pytest.mark.parametrize("consumer", [StreamConsumer, QueueConsumer])
def test_consumer_does_not_start_at_a_time_in_seconds(live_node, rest, consumer):
    rest.call("PUT", ORDERS)

    with (
        pytest.raises(InvalidParameter, match="looks like seconds"),
        consumer(live_node.url, "orders", "billing", live_node.admin_token, initial_position=SECONDS),
    ):
        pass
