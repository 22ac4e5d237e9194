"""Browsing and peeking count towards the delivery rates."""

import time

import pytest

from scalable.metadata import limits as limit_metadata
from scalable.node import limits as rates
from scalable.services import limits
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services.aged_topics import subscribe
from tests.support.topology import append, make_topic

pytestmark = [pytest.mark.core, pytest.mark.django_db]


@pytest.mark.parametrize("name", ["deliveryMessagesPerSecond", "deliveryBytesPerSecond"])
@pytest.mark.parametrize("path", ["messages", "subscriptions/reader/peek"])
def test_read_waits_for_the_excess_of_the_last(path: str, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = [time.monotonic()]
    monkeypatch.setattr(rates, "monotonic", lambda: clock[0])
    monkeypatch.setattr(rates, "_meters", rates._Meters())
    subscribe(topic := make_topic("orders", segments=1), "reader")
    for value in "abc":
        append(topic, 0, value)
    limits.set_limits(tenant="public", changes={name: 1})
    limit_metadata.cache.refresh()
    rest, url = Rest(), f"{NAMESPACE}/orders/{path}"
    assert len(rest.json(url)["messages"]) == 3
    refused = rest.call("GET", url)
    fields = refused.json()["fields"]
    assert (refused.status_code, fields["limit_name"], fields["retry_after_seconds"]) == (429, name, 2)
    clock[0] += 3
    assert len(rest.json(url)["messages"]) == 3
