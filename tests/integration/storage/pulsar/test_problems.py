"""The problems of a topic that uses Pulsar end when an operator follows their advice."""

from typing import Any

import pytest

from scalable.db.prepared import execute
from scalable.domain.errors import PulsarUnavailable
from scalable.domain.names import TopicName
from scalable.metadata import topics
from scalable.metadata.diagnosis import problems as problem_metadata
from scalable.pulsar.admin import PulsarAdmin
from scalable.services import lost_batches
from scalable.services.diagnosis.runs import diagnose
from scalable.services.storage import set_policy, sweep_storage
from scalable.storage.pulsar import losses, payloads
from scalable.storage.pulsar.ledgers import Ledgers
from scalable.storage.pulsar.namespace import StorageNamespace
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, encode_batch
from tests.support.pulsar_storage import (
    UploadingStorage,
    commit,
    locations,
    request,
    storage,
    upload,
    write_ledgers,
)
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.storage import batch, read_all

ORDERS = TopicName("public", "default", "orders")
TOPIC = f"{NAMESPACE}/orders"


@pytest.fixture
def key(pulsar_storage: UploadingStorage) -> SegmentKey:
    Rest().call("PUT", TOPIC)
    set_policy(scope=ORDERS, backend="pulsar")
    return SegmentKey(topics.read(ORDERS).incarnation, 0)


def find_details() -> list[Any]:
    diagnose()
    return [row.problem.details for row in problem_metadata.read_stored(["loss", "storage"]) if row.is_open]


def test_only_missing_batches_are_skipped_a_page_at_a_time(
    key: SegmentKey, admin: PulsarAdmin, monkeypatch: pytest.MonkeyPatch, settings: Any
) -> None:
    path = write_ledgers(admin, key, [0, 1, 2])
    commit(request(key, batch(3, 4)))
    write_ledgers(admin, key, [4])
    admin.request("DELETE", path, params={"force": True})
    commit(upload(key, 5))  # This creates the Pulsar topic again.

    sweep_storage()
    assert find_details() == [{"cause": "missing_in_pulsar", "messages": 4, "segments": 1}]
    loss = {"segmentId": 0, "batches": 4, "messages": 4, "firstOffset": 0, "endOffset": 5}
    assert Rest().json(f"{TOPIC}/lostBatches") == {"segments": [loss], "nextSegmentId": None}

    admin_url, settings.PULSAR_ADMIN_URL = settings.PULSAR_ADMIN_URL, f"{settings.PULSAR_ADMIN_URL}/wrong"
    with pytest.raises(PulsarUnavailable):
        lost_batches.skip_lost_batches(name=ORDERS)
    settings.PULSAR_ADMIN_URL = admin_url

    monkeypatch.setattr(lost_batches, "PAGE_SECONDS", 0)
    monkeypatch.setattr(lost_batches, "BATCHES_PER_TRANSACTION", 3)
    pages = [Rest().call("POST", f"{TOPIC}/skipLostBatches").json() for _ in range(2)]
    assert [(page["segments"][0]["batches"], page["nextSegmentId"]) for page in pages] == [(3, 0), (1, None)]
    assert find_details() == []
    page = storage.read(key, offset=0, max_bytes=10_000, max_batches=10)
    assert [stored.payload for stored in page.batches] == [batch(3, 4), batch(5, 6)]


def test_append_during_the_comparison_is_no_loss(key: SegmentKey, monkeypatch: pytest.MonkeyPatch) -> None:
    read_ledgers = StorageNamespace.read_ledgers

    def read_and_append(namespace: StorageNamespace, topic: str) -> Ledgers | None:
        ledgers = read_ledgers(namespace, topic)
        commit(upload(key, 1))
        return ledgers

    commit(upload(key, 0))
    monkeypatch.setattr(StorageNamespace, "read_ledgers", read_and_append)
    sweep_storage()
    assert losses.read_recorded() == {}
    assert lost_batches.skip_lost_batches(name=ORDERS).losses == {}


@pytest.mark.nightly
@pytest.mark.parametrize("remedy", ["threshold", "larger batches", "postgres"])
def test_small_batches_are_reported_with_a_remedy(key: SegmentKey, settings: Any, remedy: str) -> None:
    def send(batches: int, size_bytes: int = 1_000) -> None:
        encoded = encode_batch([Record("k", b"x" * size_bytes)], published_at_ms=0)
        commit(payloads.upload(request(key, *[encoded] * batches)))

    commit(upload(key, 0))
    settings.SCALABLE_PULSAR_INLINE_BYTES = 4_096
    send(20)
    assert find_details() == []
    send(100)
    (details,) = find_details()
    assert details == {"cause": "small_batches", "suggestedInlineBytes": 512}

    if remedy == "threshold":
        settings.SCALABLE_PULSAR_INLINE_BYTES = details["suggestedInlineBytes"]
    elif remedy == "postgres":
        set_policy(scope=ORDERS, backend="postgres")
    send(100, 5_000 if remedy == "larger batches" else 1_000)

    assert find_details() == []
    assert len(read_all(storage, key)) == 221


@pytest.mark.nightly
def test_large_batches_are_reported_only_if_they_keep_staying_inline(key: SegmentKey) -> None:
    encoded = encode_batch([Record("k", b"x" * 6 * 2**20)], published_at_ms=0)
    commit(upload(key, 0))
    commit(payloads.upload(request(key, encoded)))
    assert locations(key)[-1] is None
    assert find_details() == []

    execute("UPDATE scalable_problem SET found_at_ms = found_at_ms - 120000")
    assert find_details() == [{"cause": "large_batches"}]

    execute("UPDATE segment_batch SET appended_at = appended_at - interval '1 minute'")
    commit(upload(key, 1))
    assert find_details() == []
