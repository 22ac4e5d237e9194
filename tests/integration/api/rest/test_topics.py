"""Successful requests to the topic endpoints."""

import struct
import time

import pytest

from scalable.domain.names import TopicName
from scalable.services.messages import streams
from scalable.services.topics import lifecycle as topics
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, decode_batch, encode_batch
from tests.support.rest.client import NAMESPACE, Orders, Rest, drive
from tests.support.scaling import evaluate_topic

ORDERS = TopicName("public", "default", "orders")


def test_create_get_and_delete(rest: Rest) -> None:
    path = f"{NAMESPACE}/created"
    assert rest.call("PUT", f"{path}?numInitialSegments=2", {"owner": "ada"}).status_code == 204
    topic = rest.json(path)
    assert topic["name"] == "topic://public/default/created"
    assert (topic["epoch"], topic["nextSegmentId"]) == (0, 2)
    assert topic["properties"] == {"owner": "ada"}
    assert topic["autoScalePolicy"] is None
    assert topic["segments"]["1"] == {
        "segmentId": 1,
        "hashRange": {"start": 32768, "end": 65535},
        "state": "ACTIVE",
        "parentIds": [],
        "childIds": [],
        "createdAtEpoch": 0,
        "sealedAtEpoch": 0,
        "createdAtMs": topic["createdAtMs"],
        "sealedAtMs": -1,
        "entryBucketSplits": [32768],
    }
    assert rest.call("DELETE", path).status_code == 204
    assert rest.error("GET", path) == (404, "topic_not_found")


def test_recreated_topic_has_new_incarnation(rest: Rest) -> None:
    path = f"{NAMESPACE}/created"
    rest.call("PUT", path)
    first = rest.json(path)["incarnation"]
    rest.call("DELETE", path)
    rest.call("PUT", path)
    assert rest.json(path)["incarnation"] > first


@pytest.mark.parametrize("name", ["ä%20ö", "100%25", "a:b", "%F0%9F%9A%80", "merge", "x" * 255])
def test_percent_encoded_names(rest: Rest, name: str) -> None:
    path = f"{NAMESPACE}/{name}"
    assert rest.call("PUT", path).status_code == 204
    assert rest.json(NAMESPACE) == [rest.json(path)["name"]]


def test_list_is_paginated_with_total_header(rest: Rest) -> None:
    for number in range(5):
        rest.call("PUT", f"{NAMESPACE}/t{number}")
    response = rest.call("GET", f"{NAMESPACE}?limit=2&offset=1")
    assert response.json() == ["topic://public/default/t1", "topic://public/default/t2"]
    assert response["X-Scalable-Total"] == "5"


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("", ["a", "b", "c"]),
        ("?property=owner=ada", ["a", "b"]),
        ("?property=owner=ada&property=tier=1", ["a"]),
        ("?property=&property=owner=ada", ["a", "b"]),
        ("?property=tier=1&property=tier=2", ["b"]),
        ("?property=formula=a=b", ["c"]),
        ("?property=owner=nobody", []),
    ],
)
def test_list_by_properties(rest: Rest, query: str, expected: list[str]) -> None:
    rest.call("PUT", f"{NAMESPACE}/a", {"owner": "ada", "tier": "1"})
    rest.call("PUT", f"{NAMESPACE}/b", {"owner": "ada", "tier": "2"})
    rest.call("PUT", f"{NAMESPACE}/c", {"formula": "a=b"})
    assert rest.json(NAMESPACE + query) == [f"topic://public/default/{name}" for name in expected]


def test_a_forced_delete_does_not_wait_for_operations(rest: Rest, orders: Orders) -> None:
    assert rest.call("DELETE", f"{orders.path}?force=true").status_code == 204


def test_respond_async_returns_operation_url(rest: Rest, orders: Orders) -> None:
    response = rest.call("POST", f"{orders.path}/split/{orders.free}", Prefer="wait=1, respond-async")
    assert response.status_code == 202
    assert response["Preference-Applied"] == "respond-async"
    operation = response.json()
    assert (operation["kind"], operation["phase"], operation["outcome"]) == ("SPLIT", "PLANNED", None)
    assert (operation["actor"], operation["reason"]) == ("admin", "manual")
    assert response["Location"].endswith(f"{orders.path}/operations/{operation['operationId']}")
    drive(operation["operationId"])
    done = rest.json(response["Location"].removeprefix("http://testserver"))
    assert done["outcome"] == "SUCCEEDED"
    assert set(done["timings"]) >= {"PLANNED", "COMMITTED", "NOTIFIED"}


def test_identical_request_joins_running_operation(rest: Rest, orders: Orders) -> None:
    response = rest.call("POST", f"{orders.path}/split/{orders.claimed}", Prefer="respond-async")
    assert response.json()["operationId"] == orders.operation_id


def test_disjoint_operations_run_concurrently(rest: Rest, orders: Orders) -> None:
    merge = rest.call("POST", f"{orders.path}/merge", {"segmentIds": [2, 1]}, Prefer="respond-async").json()
    unfinished = rest.json(f"{orders.path}/operations?unfinished=true")["operations"]
    assert [each["operationId"] for each in unfinished] == [merge["operationId"], orders.operation_id]
    for operation in unfinished:
        drive(operation["operationId"])
    active = [each for each in rest.json(orders.path)["segments"].values() if each["state"] == "ACTIVE"]
    assert len(active) == 5


def test_abort(rest: Rest, orders: Orders) -> None:
    before = rest.json(orders.path)["segments"]
    aborted = rest.call("POST", f"{orders.path}/operations/{orders.operation_id}/abort")
    assert (aborted.status_code, aborted.json()["outcome"]) == (200, "ABORTED")
    drive(orders.operation_id)
    assert rest.json(orders.path)["segments"] == before
    assert len(rest.json(f"{orders.path}/operations?limit=1")["operations"]) == 1


def test_topic_policy_override(rest: Rest, orders: Orders) -> None:
    path = f"{orders.path}/autoScalePolicy"
    assert rest.call("GET", path).status_code == 204
    assert rest.call("POST", path, {"maxSegments": 8, "minSegments": None}).status_code == 204
    assert rest.json(path) == {"maxSegments": 8}
    effective = rest.json(f"{path}/effective")
    assert (effective["policy"]["maxSegments"], effective["sources"]["maxSegments"]) == (8, "topic")
    assert (effective["policy"]["minSegments"], effective["sources"]["minSegments"]) == (1, "default")
    assert rest.call("POST", path, {"minSegments": 2}).status_code == 204  # Replaces the whole policy.
    assert rest.json(path) == {"minSegments": 2}
    assert rest.call("DELETE", path).status_code == 204
    assert rest.call("GET", path).status_code == 204


def test_a_merge_threshold_may_be_zero(rest: Rest, orders: Orders) -> None:
    path = f"{orders.path}/autoScalePolicy"
    assert rest.call("POST", path, {"mergeMsgRateInThreshold": 0}).status_code == 204


def test_report_and_read_load(rest: Rest, orders: Orders) -> None:
    incarnation = rest.json(orders.path)["incarnation"]
    segment = {"topic": str(ORDERS), "incarnation": incarnation, "segmentId": orders.free}
    rates = {"msgRateIn": 5.0, "bytesRateIn": 50.0, "msgRateOut": 0.0, "bytesRateOut": 0.0}
    system = Rest("system")
    report = {"reporter": "r", "watermarkMs": 1_700_000_000_000, "loads": [{**segment, **rates}]}
    response = system.call("POST", "/admin/v2/scalable-load/reports", report)
    assert response.json() == {"written": 1, "unchanged": 0, "unknown": 0}
    assert rest.json(f"{orders.path}/loads")["watermarkMs"] is None
    batch = {"reporter": "r", "query": "rates", "queryId": "q", "batchId": 0, "durationMs": 420}
    system.call("POST", "/admin/v2/scalable-load/progress", batch | {"watermarkMs": report["watermarkMs"]})
    loads = rest.json(f"{orders.path}/loads")
    assert (loads["watermarkMs"], loads["known"]) == (1_700_000_000_000, False)
    reported = loads["segments"][str(orders.free)]
    assert {name: reported[name] for name in rates} == rates

    minute_ms = int(time.time() // 60) * 60_000
    rollup = {"minuteMs": minute_ms, "mean": [1.0] * 32, "max": [2.0] * 32, "observedMs": 60_000}
    rollup |= {"bytesRateIn": 3.0, "msgRateOut": 4.0, "bytesRateOut": 5.0}
    written = system.call("POST", "/admin/v2/scalable-load/loadHistory", {"rollups": [{**segment, **rollup}]})
    assert written.json()["written"] == 1
    tiles = rest.json(f"{orders.path}/loadHistory?fromMs={minute_ms}&toMs={minute_ms}")["rollups"]
    assert tiles == [{"segmentId": orders.free, **rollup, "spanMs": 60_000, "msgRateIn": 32.0}]
    assert rest.json(f"{orders.path}/loadHistory?toMs=1700000000000") == {"rollups": []}


def test_positions_and_batches(rest: Rest, orders: Orders) -> None:
    topic = topics.get_topic(name=ORDERS)
    sent = [
        encode_batch([Record(None, b"%d" % number, number, 0)], published_at_ms=number) for number in range(3)
    ]
    streams.append(
        name=ORDERS, incarnation=topic.incarnation, segment_id=orders.free, batches=sent, producer="p"
    )
    position = rest.json(f"{orders.path}/positions")["segments"][str(orders.free)]
    assert (position["startOffset"], position["endOffset"], position["terminated"]) == (0, 3, False)
    sealed = rest.json(f"{orders.path}/positions")["segments"][str(orders.sealed)]
    assert (sealed["state"], sealed["terminated"], sealed["childIds"]) == ("SEALED", True, [4, 5])

    page = rest.call("GET", f"{orders.path}/segments/{orders.free}/batches?offset=1")
    assert page["Content-Type"] == "application/octet-stream"
    assert (page["X-Scalable-Next-Offset"], page["X-Scalable-End-Offset"]) == ("3", "3")
    assert page["X-Scalable-Terminated"] == "false"
    base_offset, length = struct.unpack_from(">QI", page.content)
    assert base_offset == 1
    assert page.content[12 : 12 + length] == sent[1]
    assert [record.value for record in decode_batch(page.content[12 : 12 + length])] == [b"1"]

    query = f"incarnation={topic.incarnation}"
    first = rest.call("GET", f"{orders.path}/segments/{orders.free}/batches?maxBytes=1&{query}")
    assert first["X-Scalable-Next-Offset"] == "1"  # At least one batch, even above maxBytes.

    key = SegmentKey(topic.incarnation, orders.free)
    get_storage().backdate(key, {0: 1_000, 1: 2_000, 2: 3_000})
    get_storage().hide_batch(key, base_offset=1)
    timed = rest.call("GET", f"{orders.path}/segments/{orders.free}/batches?storageTimes=true")
    frames = (struct.pack(">QQI", offset + 1, offset, len(sent[offset])) + sent[offset] for offset in (0, 2))
    assert timed.content == b"".join(frames)


def test_subscriptions(rest: Rest, orders: Orders) -> None:
    path = f"{orders.path}/subscriptions"
    for _ in range(2):
        assert rest.call("PUT", f"{path}/audit?type=QUEUE").status_code == 204
    assert rest.call("PUT", f"{path}/bill").status_code == 204
    listed = rest.json(path)["subscriptions"]
    assert [(each["name"], each["type"]) for each in listed] == [("audit", "QUEUE"), ("bill", "STREAM")]
    assert rest.call("DELETE", f"{path}/audit").status_code == 204
    assert [each["name"] for each in rest.json(path)["subscriptions"]] == ["bill"]


def test_decision_pagination(rest: Rest, orders: Orders) -> None:
    for enabled in (False, True, False):
        rest.call("POST", f"{orders.path}/autoScalePolicy", {"enabled": enabled})
        evaluate_topic(incarnation=topics.get_topic(name=ORDERS).incarnation)
    first = rest.json(f"{orders.path}/decisions?limit=2")
    assert len(first["decisions"]) == 2
    second = rest.json(f"{orders.path}/decisions?limit=2&offset={first['nextOffset']}")
    assert [each["rule"] for each in second["decisions"]] == ["DISABLED"]
    assert second["nextOffset"] is None
    assert rest.json(f"{orders.path}/decisions?beforeId={first['decisions'][-1]['id']}") == second


def test_operation_pagination(rest: Rest, orders: Orders) -> None:
    pages = [rest.json(f"{orders.path}/operations?limit=1&offset={offset}") for offset in (0, 1)]
    assert [page["nextOffset"] for page in pages] == [1, None]
    ids = [operation["operationId"] for page in pages for operation in page["operations"]]
    assert ids == [orders.operation_id, orders.finished_operation_id]


def test_decision_preview(rest: Rest, orders: Orders) -> None:
    path = f"{orders.path}/decisions/preview"
    preview = rest.call("POST", path).json()
    assert preview["decision"]["action"] is None
    assert preview["policy"]["sources"]["enabled"] == "default"
    preview = rest.call("POST", path, {"enabled": False}).json()
    assert (preview["decision"]["rule"], preview["policy"]["sources"]["enabled"]) == ("DISABLED", "topic")
    assert rest.error("POST", path, {"minSegments": 9, "maxSegments": 8}) == (412, "policy_invalid")
    assert rest.error("POST", path, {"minSegments": "many"}) == (400, "malformed_policy")
    assert rest.json(f"{orders.path}/decisions") == {"decisions": [], "nextOffset": None}


def test_effective_namespace_policy_has_sources(rest: Rest) -> None:
    path = "/admin/v2/namespaces/public/default/scalableTopicAutoScalePolicy"
    rest.call("POST", path, {"profile": "recommended", "maxSegments": 7})
    effective = rest.json(f"{path}/effective")
    named = {
        field: effective["sources"][field] for field in ("maxSegments", "maxSplitChildren", "minSegments")
    }
    assert named == {"maxSegments": "namespace", "maxSplitChildren": "profile", "minSegments": "default"}


def test_new_topic_has_no_decisions(rest: Rest, orders: Orders) -> None:
    assert rest.json(f"{orders.path}/decisions") == {"decisions": [], "nextOffset": None}


def test_head_is_get_without_a_body(rest: Rest, orders: Orders) -> None:
    response = rest.call("HEAD", orders.path)
    assert (response.status_code, response.content) == (200, b"")


def test_accept_header_is_ignored(rest: Rest, orders: Orders) -> None:
    assert rest.call("GET", orders.path, Accept="text/html").json()["epoch"] == orders.epoch
