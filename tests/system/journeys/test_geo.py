"""The demo and the soak test of geo-replication."""

import json
import subprocess
import sys
from unittest.mock import AsyncMock, Mock

import pytest

from launch.processes.process import ROOT
from launch.replication.workload import StorageTally, Tally, Workload
from scalable.client import MessageId
from scalable.domain.errors import Unavailable
from tests.support.children import user_environment


def record(tally: Tally, *deliveries: tuple[int, str, int]) -> Tally:
    for offset, origin, number in deliveries:
        tally.record(MessageId(0, offset, 0), origin=origin, key="key", number=number)
    return tally


def test_redelivery_is_not_a_second_copy() -> None:
    deliveries = (0, "east", 0), (0, "east", 0), (1, "east", 0)
    assert record(Tally(), *deliveries).repeated == 2
    assert record(StorageTally(), *deliveries).repeated == 1


def test_order_and_loss_are_counted_per_origin() -> None:
    tally = record(Tally(), (0, "east", 2), (1, "west", 0), (2, "east", 0))
    assert tally.out_of_order == 1
    assert tally.count_missing({"east": 4, "west": 1}) == 2


async def test_layout_change_is_retried_after_a_lock_timeout() -> None:
    site = Mock()
    site.admin.merge = AsyncMock(side_effect=[Unavailable(reference="0"), None])
    workload = Workload(site, Mock(), Mock(), print)
    await workload.merge(site, [1, 2])
    assert (site.admin.merge.await_count, workload.events.total()) == (2, 1)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.nightly
def test_demo_moves_consumers_between_diverging_installations() -> None:
    command = [sys.executable, "-m", "launch", "demo", "--geo", "--json", "--events", "1001"]
    run = subprocess.run(
        command, cwd=ROOT, env=user_environment(), capture_output=True, text=True, check=False
    )
    assert run.returncode == 0, run.stderr[-6_000:]
    expected = {"produced": 1001, "lost": 0, "duplicated": 0, "out_of_order": 0, "failovers": 1}
    assert expected.items() <= json.loads(run.stdout).items()
