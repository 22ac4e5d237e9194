"""Publish and browse messages as JSON."""

from collections.abc import Iterator
from functools import partial
from typing import Any
from urllib.parse import urlencode

import pytest
from django.db import connection

from scalable.domain.names import TopicName
from scalable.metadata import topics
from scalable.node.sampling import sampler
from scalable.services.decoding import Scan
from scalable.services.messages import browse
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from tests.support.rest.client import NAMESPACE, Rest, complete_operation

pytestmark = pytest.mark.core

NAME = TopicName("public", "default", "orders")
TOPIC = f"{NAMESPACE}/orders"
MESSAGES = f"{TOPIC}/messages"
KEYS = [f"key-{number}" for number in range(12)]


@pytest.fixture(autouse=True)
def incarnation(rest: Rest) -> int:
    assert rest.call("PUT", f"{TOPIC}?numInitialSegments=2").status_code == 204
    return topics.read(NAME).incarnation


def publish(rest: Rest, body: object, **headers: str) -> Any:
    response = rest.call("POST", MESSAGES, body, **headers)
    assert response.status_code == 200, response.content
    return response.json()["messageIds"]


def publish_round(rest: Rest, value: str) -> Any:
    return publish(rest, [{"key": key, "value": value} for key in KEYS])


def pages(rest: Rest, **query: object) -> Iterator[Any]:
    while True:
        page = rest.json(f"{MESSAGES}?{urlencode(query)}")
        yield page
        if not page["hasMore"]:
            return
        query["cursor"] = page["cursor"]


def read(rest: Rest, **query: object) -> list[Any]:
    return [message for page in pages(rest, **query) for message in page["messages"]]


def histories(messages: list[Any]) -> set[str]:
    """Return the distinct sequences of values that the keys have."""
    return {"".join(each["value"] for each in messages if each["key"] == key) for key in KEYS}


def test_values_are_stored_exactly(rest: Rest) -> None:
    counted = sampler.totals.messages_in
    ids = publish(
        rest,
        rb"""[{"key": "", "value": "\u00e9", "properties": {"a": "b"}, "eventTimeMs": -5},
        {"value": {"price": 0.10000000000000000001}}, {"valueBase64": "/wA=", "deliverAtMs": 7},
        {"key": "null", "value": null }, {"value": ""}]""",
    )
    stored = {(each["segmentId"], each["offset"]): each for each in read(rest)}
    text, document, binary, null, empty = (stored[each["segmentId"], each["offset"]] for each in ids)
    assert (text["key"], text["value"], text["properties"], text["eventTimeMs"]) == ("", "é", {"a": "b"}, -5)
    assert (document["key"], document["value"]) == (None, '{"price": 0.10000000000000000001}')
    assert (binary["valueBase64"], binary["deliverAtMs"], null["value"], empty["value"]) == (
        "/wA=",
        7,
        None,
        "",
    )
    assert (read(rest, key="null"), read(rest, key="")) == ([null], [text])
    assert sampler.totals.messages_in == counted + 5
    assert not rest.json(f"{TOPIC}/stats")["producers"], "There must be no deduplication state."


def test_bad_message_rejects_the_whole_request(rest: Rest, settings: Any) -> None:
    settings.SCALABLE_MAX_MESSAGE_BYTES = 10
    for bad, code in (
        (b"{}", "malformed_body"),
        (b'{"value": null, "valueBase64": ""}', "malformed_body"),
        (b'{"valueBase64": "!"}', "malformed_body"),
        (b'{"value": "\\ud800"}', "malformed_body"),
        (b'{"value": ["\xff"]}', "malformed_body"),
        (b'{"payload": 1}', "unknown_field"),
        (b'{"value": "12345678901"}', "message_too_large"),
        (b'{"value": 1, "key": "%s"}' % (b"k" * 70_000), "batch_invalid"),
    ):
        for body in (bad, b'[{"value": 1}, %s]' % bad):
            assert rest.error("POST", MESSAGES, body)[1] == code, body[:80]
    for count in (0, 5_001):
        assert rest.error("POST", MESSAGES, [{"value": 1}] * count) == (400, "malformed_body")
    assert read(rest) == []


def test_quota_admits_or_rejects_the_whole_request(rest: Rest) -> None:
    assert rest.call("POST", f"{TOPIC}/quota", {"storageBytes": 1}).status_code == 204
    publish_round(rest, "a")
    assert rest.error("POST", MESSAGES, {"key": KEYS[0], "value": "b"})[1] == "quota_exceeded"
    assert histories(read(rest)) == {"a"}


def test_retry_with_idempotency_key_stores_once(rest: Rest) -> None:
    first, second = (publish(rest, {"value": 1}, Idempotency_Key="once") for _ in range(2))
    assert (first, len(read(rest))) == (second, 1)


def test_publish_that_races_with_a_split_stores_once(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    stale, read_topic = [topics.read_active(NAME)], topics.read_active
    complete_operation(rest, f"{TOPIC}/split/1")
    monkeypatch.setattr(topics, "read_active", lambda name: stale.pop() if stale else read_topic(name))
    assert {each["segmentId"] for each in publish_round(rest, "a")} == {0, 2, 3}
    assert histories(read(rest)) == {"a"}


def test_cursors_keep_key_order_across_layout_changes(rest: Rest) -> None:
    publish_round(rest, "a")
    oldest, newest = next(pages(rest, count=5)), next(pages(rest, count=5, order="newest"))
    for value, change in zip("bcd", ("split/0", "merge/3/1", "split/4"), strict=True):
        publish_round(rest, value)
        complete_operation(rest, f"{TOPIC}/{change}")
    complete_operation(rest, f"{TOPIC}/merge/5/6")  # Leaves empty segments in the lineage.
    publish_round(rest, "e")
    assert [each["value"] for each in read(rest)] == sorted("abcde" * len(KEYS))
    with connection.cursor() as cursor:  # Make every child look older than its parents.
        cursor.execute("UPDATE segment_batch SET appended_at = appended_at - log_id * interval '1 hour'")
    assert histories(oldest["messages"] + read(rest, cursor=oldest["cursor"], count=7)) == {"abcde"}
    assert histories(newest["messages"] + read(rest, cursor=newest["cursor"])) == {"a"}
    assert histories(read(rest, order="newest", count=7)) == {"edcba"}
    (tail,) = pages(rest, cursor=newest["tailCursor"])
    assert (histories(tail["messages"]), tail["skipped"]) == ({"bcde"}, False)
    publish_round(rest, "f")
    assert histories(read(rest, cursor=tail["cursor"])) == {"f"}


def test_filters_and_truncation(rest: Rest) -> None:
    for value in ("a", "b", "ééé"):
        segment_id = publish(rest, {"key": "k", "value": value})[0]["segmentId"]
    with connection.cursor() as cursor:
        cursor.execute("UPDATE segment_batch SET appended_at = to_timestamp(base_offset + 1)")
    for order in ("oldest", "newest"):
        (found,) = read(rest, sinceMs=2_000, untilMs=3_000, order=order)
        assert (found["value"], found["storedAtMs"]) == ("b", 2_000)
    (cut,) = read(rest, segmentId=segment_id, offset=2, maxValueBytes=3)
    assert (cut["value"], cut["truncated"], cut["sizeBytes"]) == ("é", True, 6)
    assert read(rest, segmentId=1 - segment_id) == []
    assert rest.error("GET", f"{MESSAGES}?segmentId=9")[1] == "segment_not_found"


@pytest.mark.parametrize("limit", ["size_bytes", "records", "batches", "cpu_seconds", "elapsed_seconds"])
def test_bounded_scan_continues(rest: Rest, monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    limits: dict[str, Any] = {limit: 0}
    monkeypatch.setattr(browse, "Scan", partial(Scan, **limits))
    for value in "abc":
        publish_round(rest, value)
    found = [[each["value"] for each in page["messages"]] for page in pages(rest, key=KEYS[0])]
    assert found == [["a"], ["b"], ["c"]]


def test_too_many_properties_are_refused(rest: Rest) -> None:
    properties = dict.fromkeys(map(str, range(1_001)), "")
    response = rest.call("POST", MESSAGES, [{"value": "a"}, {"value": "b", "properties": properties}])
    assert (response.status_code, response.json()["code"], read(rest)) == (400, "too_many_properties", [])


def test_deleted_and_corrupt_messages_are_reported(rest: Rest, incarnation: int) -> None:
    start = next(pages(rest))["cursor"]
    for value in "abc":
        (stored,) = publish(rest, {"key": "k", "value": value})
    get_storage().trim(SegmentKey(incarnation, stored["segmentId"]), before_offset=1, max_batches=1)
    assert (next(pages(rest))["skipped"], next(pages(rest, cursor=start))["skipped"]) == (False, True)
    with connection.cursor() as cursor:
        cursor.execute("UPDATE segment_batch SET payload = 'corrupt' WHERE base_offset = 1")
    (page,) = pages(rest)
    assert ([each["value"] for each in page["messages"]], page["skipped"]) == (["c"], True)


def test_unusable_cursor_is_rejected(rest: Rest) -> None:
    publish_round(rest, "a")
    cursor = next(pages(rest))["cursor"]
    for query in ("cursor=x", "cursor=", "cursor=%C3%A9", f"cursor={cursor}&key=k", "offset=1"):
        assert rest.error("GET", f"{MESSAGES}?{query}")[1] == "invalid_parameter"
    with connection.cursor() as database:  # Like a restore from an older backup.
        database.execute("DELETE FROM segment_batch")
    assert rest.error("GET", f"{MESSAGES}?cursor={cursor}")[1] == "invalid_parameter"
    with connection.cursor() as database:  # The restart after the restore.
        database.execute("UPDATE scalable_timeline SET fingerprint = ''")
        database.execute("SELECT scalable_current_timeline()")
    publish_round(rest, "b")
    assert rest.error("GET", f"{MESSAGES}?cursor={cursor}")[1] == "database_rolled_back"
    rest.call("DELETE", f"{TOPIC}?force=true")
    rest.call("PUT", TOPIC)
    assert rest.error("GET", f"{MESSAGES}?cursor={cursor}")[1] == "topic_deleted"
