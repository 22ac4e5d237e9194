"""The holder of the lease continues in a copy of the checkpoint, and its predecessor is fenced."""

import threading
from pathlib import Path

import pytest

from scalable.domain.errors import LeaseLost
from scalable.locations import STAGING, read_bytes, write_bytes
from scalable.models import LoadProgress
from scalable.models import ReporterLease as LeaseRow
from spark.streaming.checkpoint import MANIFEST, open_checkpoint
from spark.streaming.lease import ReporterLease
from spark.streaming.shard import STATE_VERSION
from tests.support.processes import LiveNode
from tests.system.spark.streaming.reporter import take_lease


def test_replaced_reporter_changes_neither_checkpoint_nor_loads(live_node: LiveNode, tmp_path: Path) -> None:
    replaced = take_lease(live_node)
    old = open_checkpoint(str(tmp_path), replaced, partitions=2)
    write_bytes(f"{old.location}/rates/offsets/0", b"kept")
    standby, stopped = ReporterLease(replaced.server), threading.Event()
    stopped.set()
    LeaseRow.objects.update(expires_at="2999-01-01T00:00Z")
    assert not standby.acquire(stopped)
    replaced.release()
    assert standby.acquire(stopped)
    open_checkpoint(tmp_path.as_uri(), standby, partitions=2)

    write_bytes(f"{old.location}/rates/offsets/0", b"stale")
    with pytest.raises(LeaseLost):
        replaced.server.post_progress("rates", old.query_id, {"batchId": 1})
    with pytest.raises(LeaseLost):
        replaced.server.admin.report_load_history([], lease_token=replaced.server.lease_token)
    with pytest.raises(LeaseLost):
        open_checkpoint(str(tmp_path), replaced, partitions=2, reset=True)
    assert not LoadProgress.objects.exists()

    standby.release()
    new = open_checkpoint(str(tmp_path), take_lease(live_node), partitions=2)
    assert (new.query_id, read_bytes(f"{new.location}/rates/offsets/0")) == (old.query_id, b"kept")
    assert list(tmp_path.iterdir()) == [Path(new.location)]


@pytest.mark.nightly
def test_incompatible_checkpoint_is_replaced(live_node: LiveNode, tmp_path: Path) -> None:
    lease = take_lease(live_node)
    (tmp_path / "unrelated").mkdir()
    (tmp_path / MANIFEST).write_text("from version 0.1")
    for old, new in (
        (f'"version":{STATE_VERSION}', '"version":0'),
        ('"partitions":2', '"partitions":3'),
        ("}", ""),
    ):
        manifest = Path(open_checkpoint(str(tmp_path), lease, partitions=2).location, MANIFEST)
        manifest.write_text(manifest.read_text().replace(old, new))
        manifest.with_name("state").touch()
        fresh = Path(open_checkpoint(str(tmp_path), lease, partitions=2).location)
        assert set(tmp_path.rglob("*")) == {fresh, fresh / MANIFEST, tmp_path / "unrelated"}

    waiting = f"{STAGING}/day=2025-03-05/0.parquet"
    write_bytes(f"{fresh}/{waiting}", b"history")
    reset = open_checkpoint(str(tmp_path), lease, partitions=2, reset=True)
    assert read_bytes(f"{reset.location}/{waiting}") == b"history"
