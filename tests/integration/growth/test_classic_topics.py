"""Listing an attached cluster's classic topics takes no request or statement per topic."""

from functools import partial

import pytest

from tests.support.attached import poll
from tests.support.classic_topics import CLASSIC_TOPICS, list_in_every_poll
from tests.support.growth import assert_not_grown, count_work
from tests.support.rest.client import Rest
from tests.support.simulated_pulsar import SimulatedPulsar

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]

FEW_TOPICS, MANY_TOPICS = 20, 400


@pytest.mark.nightly
def test_polls_and_pages_do_not_grow_with_the_topics(monkeypatch: pytest.MonkeyPatch) -> None:
    pulsar, rest = SimulatedPulsar(monkeypatch), Rest()
    pulsar.brokers = ["pulsar:8080"]
    list_in_every_poll(monkeypatch)
    read_page = partial(rest.json, f"{CLASSIC_TOPICS}?sort=published&limit=10")

    requests, polls, pages = [], [], []
    for size in (FEW_TOPICS, MANY_TOPICS):
        pulsar.classic_topics = {f"t{number}": {"msgRateIn": size} for number in range(size)}
        pulsar.run(60)
        assert read_page()["clusters"][0]["msgRateIn"] == size * size

        pulsar.requests.clear()
        polls.append(count_work(poll))
        requests.append(len(pulsar.requests))
        pages.append(count_work(read_page))

    assert requests[0] == requests[1]
    assert_not_grown({"statements": polls[0]["statements"]}, polls[1], factor=1)
    assert_not_grown(
        {count: pages[0][count] for count in ("statements", "rows", "calls")}, pages[1], factor=1
    )
    # A poll reads each topic's digest, but writes no row that has not changed.
    assert polls[1]["rows"] - polls[0]["rows"] < 1.5 * (MANY_TOPICS - FEW_TOPICS)
