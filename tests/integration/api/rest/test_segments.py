"""The system-only Segments API (PIP-468) and segment statistics."""

import pytest

from scalable.domain.names import TopicName
from scalable.services.messages import streams
from scalable.services.topics import lifecycle as topics
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, encode_batch
from tests.support.rest.client import NAMESPACE, Orders, Rest
from tests.support.storage import get_backlog, remove_store

ORDERS = TopicName("public", "default", "orders")
ROOT = "/admin/v2/segments/public/default/orders"


@pytest.fixture
def system(db: None) -> Rest:
    return Rest("system")


def segment_path(segment_id: int) -> str:
    segment = topics.get_topic(name=ORDERS).layout.get(segment_id)
    return f"{ROOT}/{segment.hash_range.hex}-{segment_id}"


def segment_key(segment_id: int) -> SegmentKey:
    return SegmentKey(topics.get_topic(name=ORDERS).incarnation, segment_id)


def send(segment_id: int, count: int) -> None:
    """Store messages, one batch each."""
    batches = [encode_batch([Record(None, b"x", n, 0)], published_at_ms=n) for n in range(count)]
    key = segment_key(segment_id)
    streams.append(
        name=ORDERS, incarnation=key.incarnation, segment_id=segment_id, batches=batches, producer="p"
    )


def test_put_recreates_missing_log_and_cursors(rest: Rest, orders: Orders, system: Rest) -> None:
    rest.call("PUT", f"{orders.path}/subscriptions/s")
    remove_store(get_storage(), segment_key(orders.free))
    for body in (["s"], None, []):
        assert system.call("PUT", segment_path(orders.free), body).status_code == 204
    assert get_backlog(get_storage(), segment_key(orders.free), subscription="s") == 0
    assert system.error("PUT", segment_path(orders.free), ["other"]) == (404, "subscription_not_found")


def test_put_does_not_recreate_sealed_segment(rest: Rest, orders: Orders, system: Rest) -> None:
    assert system.call("PUT", segment_path(orders.sealed)).status_code == 204
    remove_store(get_storage(), segment_key(orders.sealed))
    assert system.error("PUT", segment_path(orders.sealed)) == (404, "segment_store_missing")


def test_descriptor_must_match_range_and_id(rest: Rest, orders: Orders, system: Rest) -> None:
    for method, end in (("PUT", ""), ("POST", "/terminate"), ("DELETE", "")):
        assert system.error(method, f"{ROOT}/0000-ffff-1{end}") == (404, "segment_not_found")
        assert system.error(method, f"{ROOT}/nonsense{end}") == (400, "invalid_name")
        assert system.error(method, f"{ROOT}/8000-7fff-1{end}") == (400, "invalid_range")


def test_terminate_is_idempotent(rest: Rest, orders: Orders, system: Rest) -> None:
    for _ in range(2):
        assert system.call("POST", f"{segment_path(orders.free)}/terminate").status_code == 204
    assert get_storage().stats(segment_key(orders.free)).terminated
    missing = f"{ROOT}/0000-3fff-99/terminate"
    assert system.error("POST", missing) == (404, "segment_not_found")
    remove_store(get_storage(), segment_key(2))
    assert system.error("POST", f"{segment_path(2)}/terminate") == (503, "segment_not_loaded")


@pytest.mark.django_db(transaction=True)
def test_delete_prunes_drained_sealed_segment(rest: Rest, orders: Orders, system: Rest) -> None:
    rest.call("PUT", f"{orders.path}/subscriptions/s")
    sealed = segment_path(orders.sealed)
    assert system.error("DELETE", segment_path(orders.free)) == (412, "segment_not_prunable")
    assert system.call("DELETE", sealed).status_code == 204  # it is empty
    assert str(orders.sealed) not in rest.json(orders.path)["segments"]
    assert system.call("DELETE", sealed).status_code == 204  # gone already
    assert system.call("DELETE", f"{ROOT.replace('orders', 'nothing')}/0000-ffff-0").status_code == 204


@pytest.mark.django_db(transaction=True)
def test_forced_delete_ignores_retention(rest: Rest, orders: Orders, system: Rest) -> None:
    path = f"{NAMESPACE}/retentionPolicy".replace("scalable", "namespaces")
    assert rest.call("POST", path, {"retentionSeconds": 3600}).status_code == 204
    assert system.error("DELETE", segment_path(orders.sealed)) == (412, "segment_not_prunable")
    assert system.call("DELETE", f"{segment_path(orders.sealed)}?force=true").status_code == 204
    assert system.error("DELETE", f"{segment_path(orders.claimed)}?force=true") == (
        412,
        "segment_not_prunable",
    )


def test_child_of_running_operation_cannot_be_deleted(rest: Rest, orders: Orders, system: Rest) -> None:
    child = rest.json(f"{orders.path}/operations/{orders.operation_id}")["plan"]["children"][0]
    descriptor = f"{child['hashRange']['start']:04x}-{child['hashRange']['end']:04x}-{child['segmentId']}"
    assert system.error("DELETE", f"{ROOT}/{descriptor}") == (409, "segment_claimed")


def test_create_and_delete_cursor(rest: Rest, orders: Orders, system: Rest) -> None:
    rest.call("PUT", f"{orders.path}/subscriptions/s")
    cursor = f"{segment_path(orders.free)}/subscription/s"
    get_storage().delete_cursor(segment_key(orders.free), subscription="s")
    for _ in range(2):
        assert system.call("PUT", cursor).status_code == 204
    assert system.json(f"{cursor}/backlog") == 0
    assert system.error("DELETE", cursor) == (409, "cursor_in_use")
    get_storage().create_cursor(segment_key(orders.free), subscription="left", position=None)
    for _ in range(2):
        assert system.call("DELETE", f"{segment_path(orders.free)}/subscription/left").status_code == 204
    assert get_storage().cursor(segment_key(orders.free), subscription="left") is None
    assert system.error("PUT", f"{segment_path(orders.free)}/subscription/left") == (
        404,
        "subscription_not_found",
    )


def test_backlog_seek_and_skip_of_one_segment(rest: Rest, orders: Orders, system: Rest) -> None:
    rest.call("PUT", f"{orders.path}/subscriptions/s")
    send(orders.free, 3)
    send(2, 2)
    cursor, other = (f"{segment_path(key)}/subscription/s" for key in (orders.free, 2))
    assert system.json(f"{cursor}/backlog") == 3
    assert system.call("POST", f"{cursor}/skip-all").status_code == 204
    assert (system.json(f"{cursor}/backlog"), system.json(f"{other}/backlog")) == (0, 2)
    assert system.call("POST", f"{cursor}/seek?timestamp=0&authoritative=true").status_code == 204
    assert system.json(f"{cursor}/backlog") == 3
    assert system.error("POST", f"{cursor}/seek") == (400, "invalid_parameter")
    for end in ("/backlog", "/seek?timestamp=0", "/skip-all"):
        method = "GET" if end == "/backlog" else "POST"
        unknown = f"{segment_path(orders.free)}/subscription/unknown{end}"
        assert system.error(method, unknown) == (404, "subscription_not_found")


def test_missing_log_has_its_own_error(rest: Rest, orders: Orders, system: Rest) -> None:
    rest.call("PUT", f"{orders.path}/subscriptions/s")
    cursor = f"{segment_path(orders.free)}/subscription/s"
    remove_store(get_storage(), segment_key(orders.free))
    assert system.error("POST", f"{cursor}/seek?timestamp=0") == (503, "segment_not_loaded")
    assert system.error("POST", f"{cursor}/skip-all") == (503, "segment_not_loaded")
    assert system.error("GET", f"{cursor}/backlog") == (404, "segment_store_missing")


def test_segment_stats(rest: Rest, orders: Orders) -> None:
    rest.call("PUT", f"{orders.path}/subscriptions/s")
    send(orders.free, 3)
    stats = rest.json(f"{orders.path}/segments/{orders.free}/stats")
    assert (stats["startOffset"], stats["endOffset"], stats["terminated"]) == (0, 3, False)
    assert stats["storageSize"] > 0
    assert stats["backlogSize"] == stats["subscriptions"]["s"]["backlogSize"] > 0
    assert stats["subscriptions"]["s"]["msgBacklog"] == 3
    assert rest.error("GET", f"{orders.path}/segments/99/stats") == (404, "segment_not_found")
