"""Key lookup, lineage, previews of layout changes, and operation retries."""

import time

import pytest

from scalable.domain.keyspace import key_hash, segment_hash
from scalable.domain.names import TopicName
from scalable.services import load, retention
from scalable.services.load import advance_watermark
from scalable.services.topics import lifecycle as topics
from tests.support.rest.client import NAMESPACE, Orders, Rest, complete_operation, drive, snapshot_rows

pytestmark = pytest.mark.core

ORDERS = TopicName("public", "default", "orders")
PATH = f"{NAMESPACE}/orders"
KEY = "k1"  # Hashes to 0xfdc6, in the upper half.


def report(segment_id: int, parts: list[float]) -> None:
    """Report a segment's load and its distribution over the hash range."""
    topic = topics.get_topic(name=ORDERS)
    one = {"topic": str(ORDERS), "incarnation": topic.incarnation, "segmentId": segment_id}
    now_ms = int(time.time() * 1000)
    rates = {"msgRateIn": 100.0, "bytesRateIn": 1000.0, "msgRateOut": 200.0, "bytesRateOut": 2000.0}
    outcome = load.report_loads(reporter="r", watermark_ms=now_ms, loads=[{**one, **rates}])
    advance_watermark(reporter="r", watermark_ms=now_ms)
    assert outcome.written == 1
    minute_ms = now_ms // 60_000 * 60_000
    load.report_load_history(entries=[{**one, "minuteMs": minute_ms, "mean": parts, "max": parts}])


def test_locate_key(rest: Rest) -> None:
    rest.call("PUT", f"{PATH}?numInitialSegments=2")
    found = rest.json(f"{PATH}/locate?key={KEY}")
    assert (found["hash"], found["segmentHash"], found["entryBucketHash"]) == (0xFDC6602A, 0xFDC6, 0x602A)
    assert found["segment"]["segmentId"] == 1
    assert found["entryBucket"] == 0
    assert [each["segmentId"] for each in found["lineage"]] == [1]
    assert rest.json(f"{PATH}/locate?hash={key_hash(KEY)}")["segment"] == found["segment"]


@pytest.mark.parametrize("query", ["", "?key=a&hash=1", "?hash=4294967296", "?hash=-1", "?key=a&atTime=x"])
def test_locate_requires_exactly_one_of_key_and_hash(rest: Rest, query: str) -> None:
    rest.call("PUT", PATH)
    assert rest.error("GET", f"{PATH}/locate{query}") == (400, "invalid_parameter")


@pytest.mark.django_db(transaction=True)
def test_locate_at_past_time_includes_pruned_segments(rest: Rest) -> None:
    rest.call("PUT", PATH)
    complete_operation(rest, f"{PATH}/split/0")
    complete_operation(rest, f"{PATH}/split/2")
    line = rest.json(f"{PATH}/locate?key={KEY}")["lineage"]
    assert [each["segmentId"] for each in line] == [0, 2, 4]
    created_at = [each["createdAtMs"] for each in line]
    retention.sweep_topic(incarnation=topics.get_topic(name=ORDERS).incarnation)
    now = rest.json(f"{PATH}/locate?key={KEY}")
    assert [each["state"] for each in now["lineage"]] == ["PRUNED", "PRUNED", "ACTIVE"]
    assert now["segment"]["segmentId"] == 4
    for at, expected in (
        (created_at[0], 0),
        (created_at[1], 2),
        (created_at[2], 4),
        (created_at[2] + 10_000_000, 4),
    ):
        found = rest.json(f"{PATH}/locate?key={KEY}&atTime={at}")["segment"]
        assert found["segmentId"] == expected or found["createdAtMs"] == at  # Timestamps can tie.
    assert rest.json(f"{PATH}/locate?key={KEY}&atTime=1")["segment"] is None
    history = rest.json(f"{PATH}/prunedSegments?limit=1")
    assert (history["total"], [each["segmentId"] for each in history["segments"]]) == (2, [2])
    lineage = rest.json(f"{PATH}/lineage")
    assert [each["segmentId"] for each in lineage["nodes"]] == [0, 1, 2, 3, 4]
    edges = {(edge["parentId"], edge["childId"]) for edge in lineage["edges"]}
    assert edges == {(0, 1), (0, 2), (2, 3), (2, 4)}
    without = rest.json(f"{PATH}/lineage?pruned=0")
    assert ([each["segmentId"] for each in without["nodes"]], without["prunedTotal"]) == ([1, 3, 4], 2)


def test_locate_reports_subscription_progress(rest: Rest, orders: Orders) -> None:
    rest.call("PUT", f"{PATH}/subscriptions/s?exclusive=true")
    rest.call("PUT", f"{PATH}/subscriptions/shared")
    found = rest.json(f"{PATH}/locate?hash=0")
    assert [each["segmentId"] for each in found["subscriptions"]["s"]] == [0, 4]
    assert found["subscriptions"]["shared"][0] == {
        "segmentId": 0,
        "position": 0,
        "endOffset": 0,
        "msgBacklog": 0,
        "owner": None,
    }


def test_lineage_after_merge(rest: Rest, orders: Orders) -> None:
    complete_operation(rest, f"{PATH}/merge", {"segmentIds": [1, 2]})
    edges = {(edge["parentId"], edge["childId"]) for edge in rest.json(f"{PATH}/lineage")["edges"]}
    merged = max(child for _, child in edges)
    assert {(1, merged), (2, merged), (0, 4), (0, 5)} == edges


# Previews.


def test_split_preview_changes_nothing(rest: Rest, orders: Orders) -> None:
    before = snapshot_rows()
    preview = rest.call(
        "POST", f"{PATH}/split/{orders.free}?preview=true&expectedEpoch={orders.epoch}"
    ).json()
    assert snapshot_rows() == before
    assert (preview["kind"], preview["parentIds"], preview["ratesBy"]) == ("SPLIT", [1], "unknown")
    assert [each["hashRange"] for each in preview["children"]] == [
        {"start": 0x4000, "end": 0x5FFF},
        {"start": 0x6000, "end": 0x7FFF},
    ]
    assert all(each["estimatedRates"] is None for each in preview["children"])


def test_preview_estimates_rates_from_load_history(rest: Rest, orders: Orders) -> None:
    report(orders.free, [3.0] * 16 + [1.0] * 16)
    preview = rest.call("POST", f"{PATH}/split/{orders.free}?preview=true").json()
    assert preview["ratesBy"] == "history"
    rates = [each["estimatedRates"]["msgRateIn"] for each in preview["children"]]
    assert rates == pytest.approx([75.0, 25.0])
    merged = rest.call("POST", f"{PATH}/merge?preview=true", {"segmentIds": [1, 2]}).json()
    assert merged["ratesBy"] == "unknown"  # Segment 2 has no load data.


def test_rebucket_and_merge_previews(rest: Rest, orders: Orders) -> None:
    preview = rest.call("POST", f"{PATH}/rebucket/{orders.free}?bucketCount=4&preview=true").json()
    assert preview["children"][0]["entryBucketSplits"] == [16_384, 32_768, 49_152]
    pair = rest.call("POST", f"{PATH}/merge/1/2?preview=true").json()
    assert pair["children"][0]["hashRange"] == {"start": 0x4000, "end": 0xBFFF}


def test_preview_validates_like_real_request(rest: Rest, orders: Orders) -> None:
    split = f"{PATH}/split"
    assert rest.error("POST", f"{split}/{orders.sealed}?preview=true") == (412, "segment_not_active")
    assert rest.error("POST", f"{split}/{orders.narrow}?preview=true") == (412, "segment_too_narrow")
    assert rest.error("POST", f"{split}/1?preview=true&expectedEpoch=9") == (409, "epoch_mismatch")
    assert rest.error("POST", f"{PATH}/merge/1/3?preview=true") == (412, "segments_not_adjacent")


# Retries.


def test_retry_aborted_split(rest: Rest, orders: Orders) -> None:
    first = f"{PATH}/operations/{orders.operation_id}"
    rest.call("POST", f"{first}/abort")
    again = rest.call("POST", f"{first}/retry", Prefer="respond-async")
    assert again.status_code == 202
    operation = again.json()
    assert operation["operationId"] != orders.operation_id
    assert operation["plan"]["parentIds"] == [orders.claimed]
    joined = rest.call("POST", f"{first}/retry", Prefer="respond-async").json()
    assert joined["operationId"] == operation["operationId"]
    drive(operation["operationId"])
    assert rest.error("POST", f"{first}/retry", Prefer="respond-async") == (412, "segment_not_active")


@pytest.mark.parametrize("request_path", ["merge/1/2", "rebucket/1?bucketCount=3"])
def test_retry_aborted_merge_and_rebucket(rest: Rest, orders: Orders, request_path: str) -> None:
    operation = rest.call("POST", f"{PATH}/{request_path}", Prefer="respond-async").json()
    path = f"{PATH}/operations/{operation['operationId']}"
    rest.call("POST", f"{path}/abort")
    again = rest.call("POST", f"{path}/retry", Prefer="respond-async").json()
    for key in ("kind", "parentIds"):
        assert again["plan"][key] == operation["plan"][key]
    assert [each["hashRange"] for each in again["plan"]["children"]] == [
        each["hashRange"] for each in operation["plan"]["children"]
    ]


def test_retry_joins_running_operation_and_rejects_finished_one(rest: Rest, orders: Orders) -> None:
    running = f"{PATH}/operations/{orders.operation_id}/retry"
    again = rest.call("POST", running, Prefer="respond-async").json()
    assert again["operationId"] == orders.operation_id
    done = f"{PATH}/operations/{orders.finished_operation_id}/retry"
    assert rest.error("POST", done) == (409, "operation_not_retriable")
    unknown = f"{PATH}/operations/nonsense/retry"
    assert rest.error("POST", unknown) == (404, "operation_not_found")


def test_sample_key_has_expected_hash() -> None:
    assert segment_hash(key_hash(KEY)) == 0xFDC6


def test_stats_include_load_and_effective_policy(rest: Rest, orders: Orders) -> None:
    report(orders.free, [1.0] * 32)
    rest.call("POST", f"{PATH}/autoScalePolicy", {"maxSegments": 9})
    stats = rest.json(f"{PATH}/stats")
    assert stats["loadKnown"] == rest.json(f"{PATH}/loads")["known"]
    assert stats["layout"]["segments"][str(orders.free)]["load"]["msgRateIn"] == 100.0
    assert stats["autoScale"].items() >= rest.json(f"{PATH}/autoScalePolicy/effective").items()
    assert stats["autoScale"]["sources"]["maxSegments"] == "topic"
