"""A node records the days for which it loses load samples, which makes their reports incomplete."""

from collections.abc import AsyncIterator
from unittest.mock import patch

import pytest
from django.db import OperationalError, connection

from scalable.models import LoadGap
from scalable.node.runtime import node
from scalable.node.sampling import Sampler
from scalable.services.messages import load_samples
from tests.support.topology import make_topic
from tests.support.waiting import eventually
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
async def node_with_unpublished_traffic(transactional_db: None, redis_url: str) -> AsyncIterator[None]:
    topic = await run_sync(make_topic, segments=1)
    sampler = Sampler()
    sampler.count_out(topic.name, topic.incarnation, 0, messages=1, size=1)
    with (
        patch("scalable.node.runtime.sampler", sampler),
        patch.object(load_samples, "publish_samples", side_effect=OperationalError) as publish,
    ):
        await node.start()
        try:
            await eventually(lambda: publish.called)
            yield
        finally:
            await node.stop()


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("error", "lateness_seconds", "is_lost"),
    [(OperationalError, 300, True), (None, 0, True), (None, 300, False)],
)
async def test_stopping_node_records_a_gap_if_its_last_write_fails_or_is_late(
    error: type[Exception] | None, lateness_seconds: int, is_lost: bool
) -> None:
    with (
        patch.object(load_samples, "publish_samples", side_effect=error),
        patch("scalable.node.sampling.FINISH_SECONDS", 60),
        patch("scalable.node.sampling.MAX_LATENESS_SECONDS", lateness_seconds),
    ):
        await node.stop()
    assert await run_sync(LoadGap.objects.exists) is is_lost


@pytest.mark.nightly
async def test_database_restart_records_a_gap() -> None:
    def end_timeline() -> None:
        with connection.cursor() as cursor:
            cursor.execute("UPDATE scalable_timeline SET fingerprint = ''")

    await run_sync(end_timeline)
    await eventually(lambda: run_sync(LoadGap.objects.exists))
