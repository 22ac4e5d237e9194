"""The preview of a subscription's rate limit, on old topics."""

from functools import partial

import pytest

from scalable.domain.configuration.changes import Change
from scalable.domain.configuration.settings import RATE_LIMIT
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.services.effects.rate_limits import list_slowdowns
from scalable.services.subscriptions.lifecycle import create_subscription
from tests.support.growth import (
    IN_THIS_THREAD,
    assert_flat,
    assert_not_grown,
    count_work,
    find_lowest,
    make_old_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.django_db]


def preview(old, subscription):
    slowdowns = list_slowdowns([Change(old.name, RATE_LIMIT, 1, subscription=subscription)])
    return " ".join(effect.description for _, effect in slowdowns)


@pytest.mark.nightly
def test_preview_does_not_load_the_history():
    pair = [make_old_topic("young", segments=30), make_old_topic(segments=300)]
    for old in pair:
        for start in ("earliest", "latest"):
            create_subscription(name=old.name, subscription=start, kind=SubscriptionType.STREAM, start=start)

        assert f"backlog of {len(old.records):,}" in preview(old, "earliest")
        assert preview(old, "latest") == ""

    for name in ("earliest", "latest"):
        assert_flat(pair, partial(preview, subscription=name), counts=["statements", "rows", "calls"])


@pytest.mark.nightly
def test_preview_ignores_the_other_subscriptions():
    old = make_old_topic(segments=100)

    def subscribe_and_measure(*names):
        for name in names:
            create_subscription(name=old.name, subscription=name, kind=SubscriptionType.STREAM)
        return find_lowest([count_work(lambda: preview(old, "a")) for _ in range(3)], IN_THIS_THREAD)

    assert_not_grown(subscribe_and_measure("a"), subscribe_and_measure(*"bcdef"), factor=1.5)
