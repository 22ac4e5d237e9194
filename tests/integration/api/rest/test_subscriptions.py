"""The subscription endpoints."""

from base64 import b64decode
from typing import Any

import pytest

from scalable.domain.names import TopicName
from scalable.services.topics import lifecycle as topics
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from tests.support.rest.client import NAMESPACE, Rest, complete_operation
from tests.support.storage import LOW, append_batches, batch
from tests.support.topology import append

pytestmark = pytest.mark.core

PATH = f"{NAMESPACE}/orders"
SUBSCRIPTION = f"{PATH}/subscriptions/s"


@pytest.fixture
def api(rest: Rest) -> Rest:
    """Create a split topic with ten messages in the parent and two in each child."""
    assert rest.call("PUT", PATH).status_code == 204
    topic = topics.get_topic(name=TopicName("public", "default", "orders"))
    for number in range(10):
        append(topic, 0, f"message {number}")
    complete_operation(rest, f"{PATH}/split/0")
    for segment_id in (1, 1, 2, 2):
        append(topic, segment_id, "child")
    return rest


def assert_no_content(rest: Rest, method: str, path: str, body: object = None) -> None:
    response = rest.call(method, path, body)
    assert (response.status_code, response.content) == (204, b"")


def backlog(rest: Rest) -> dict[str, int]:
    """Return the backlog by segment id."""
    return {key: entry["msgBacklog"] for key, entry in rest.json(SUBSCRIPTION)["segments"].items()}


def preview(rest: Rest, path: str, body: object = None) -> Any:
    response = rest.call("POST", path, body)
    assert response.status_code == 200, response.content
    return response.json()


def test_create_get_and_delete(api: Rest) -> None:
    assert_no_content(api, "PUT", f"{SUBSCRIPTION}?exclusive=true&holdsPruning=false")
    assert_no_content(api, "PUT", SUBSCRIPTION)  # Idempotent.
    (listed,) = api.json(f"{PATH}/subscriptions")["subscriptions"]
    assert {**listed, "createdAtMs": 0} == {
        "name": "s",
        "type": "STREAM",
        "exclusive": True,
        "holdsPruning": False,
        "roles": [],
        "replicated": False,
        "pause": None,
        "rateLimit": None,
        "createdAtMs": 0,
    }
    result = api.json(SUBSCRIPTION)
    assert (result["msgBacklog"], result["backlogExact"], result["consumers"]) == (14, True, [])
    assert result["segments"]["1"]["waitsFor"] == [{"segmentId": 0, "unackedMessages": 10}]
    assert api.error("PUT", f"{SUBSCRIPTION}?type=QUEUE") == (409, "subscription_type_mismatch")
    assert_no_content(api, "DELETE", SUBSCRIPTION)
    assert api.error("GET", SUBSCRIPTION) == (404, "subscription_not_found")


@pytest.mark.parametrize(
    ("query", "body", "expected"),
    [
        ("initialPosition=earliest", None, {"0": 10, "1": 2, "2": 2}),
        ("initialPosition=latest", None, {"0": 0, "1": 0, "2": 0}),
        ("timestamp=0", None, {"0": 10, "1": 2, "2": 2}),
        ("timestamp=253402300799000", None, {"0": 0, "1": 0, "2": 0}),
        ("type=CHECKPOINT", {"positions": {"0": 4, "2": 1}}, {"0": 6, "1": 2, "2": 1}),
    ],
)
def test_initial_position(api: Rest, query: str, body: object, expected: dict[str, int]) -> None:
    assert_no_content(api, "PUT", f"{SUBSCRIPTION}?{query}", body)
    assert backlog(api) == expected


def test_seek_and_its_preview(api: Rest) -> None:
    assert_no_content(api, "PUT", f"{SUBSCRIPTION}?initialPosition=latest")
    result = preview(api, f"{SUBSCRIPTION}/seek?timestamp=0&preview=true")
    assert (result["backlogBefore"], result["backlogAfter"], result["epoch"]) == (0, 14, 1)
    assert result["segments"][0] == {
        "segmentId": 0,
        "state": "SEALED",
        "fromPosition": 10,
        "toPosition": 0,
        "backlogBefore": 0,
        "backlogAfter": 10,
    }
    assert backlog(api) == {"0": 0, "1": 0, "2": 0}
    assert_no_content(api, "POST", f"{SUBSCRIPTION}/seek?timestamp=0")
    assert backlog(api) == {"0": 10, "1": 2, "2": 2}
    assert_no_content(api, "POST", f"{SUBSCRIPTION}/seek", {"positions": {"0": 8}})
    assert backlog(api) == {"0": 2, "1": 2, "2": 2}


def test_peek_and_skip(api: Rest) -> None:
    assert_no_content(api, "PUT", SUBSCRIPTION)
    peeked = api.json(f"{SUBSCRIPTION}/peek?count=11")
    assert [b64decode(each["value"]).decode() for each in peeked["messages"]] == [
        *(f"message {number}" for number in range(10)),
        "child",
    ]
    assert (peeked["complete"], len(api.json(f"{SUBSCRIPTION}/peek")["messages"])) == (True, 10)
    assert preview(api, f"{SUBSCRIPTION}/skip?count=3&preview=true")["backlogAfter"] == 11
    assert_no_content(api, "POST", f"{SUBSCRIPTION}/skip?count=3")
    assert backlog(api) == {"0": 7, "1": 2, "2": 2}
    assert preview(api, f"{SUBSCRIPTION}/skip-all?preview=true")["backlogAfter"] == 0
    assert_no_content(api, "POST", f"{SUBSCRIPTION}/skip-all")
    assert backlog(api) == {"0": 0, "1": 0, "2": 0}
    assert api.json(f"{SUBSCRIPTION}/peek")["messages"] == []


def heads(rest: Rest) -> list[tuple[int, int]]:
    peeked = rest.json(f"{SUBSCRIPTION}/peek?heads=true")
    assert peeked["complete"]
    return [(message["segmentId"], message["offset"]) for message in peeked["messages"]]


def test_stream_has_a_next_message_in_each_segment_after_its_ancestors(api: Rest) -> None:
    assert_no_content(api, "PUT", SUBSCRIPTION)
    complete_operation(api, f"{PATH}/split/1")
    append(topics.get_topic(name=TopicName("public", "default", "orders")), 3, "grandchild")

    assert heads(api) == [(0, 0)]
    assert_no_content(api, "POST", f"{SUBSCRIPTION}/skip?count=10")
    assert heads(api) == [(1, 0), (2, 0)]
    assert_no_content(api, "POST", f"{SUBSCRIPTION}/skip?segmentId=1&offset=0")
    assert_no_content(api, "POST", f"{SUBSCRIPTION}/skip?segmentId=1&offset=1")
    assert heads(api) == [(2, 0), (3, 0)]


@pytest.mark.parametrize(("kind", "offsets"), [("QUEUE", [2, 3]), ("STREAM", [0, 1])])
def test_next_message_of_a_queue_is_one_that_is_due(rest: Rest, kind: str, offsets: list[int]) -> None:
    assert_no_content(rest, "PUT", PATH)
    assert_no_content(rest, "PUT", f"{SUBSCRIPTION}?type={kind}")
    delayed = {"value": "later", "deliverAtMs": 253_402_300_799_999}
    for message in (delayed, delayed, {"value": "now"}, {"value": "now"}):
        assert rest.call("POST", f"{PATH}/messages", message).status_code == 200

    for offset in offsets:
        assert heads(rest) == [(0, offset)]
        skip = f"{SUBSCRIPTION}/skip?segmentId=0&offset={offset}"
        assert_no_content(rest, "POST", skip)
        assert rest.error("POST", skip) == (400, "invalid_parameter")
    assert heads(rest) == ([] if kind == "QUEUE" else [(0, 2)])


def test_queue_has_a_next_message_in_every_segment(api: Rest) -> None:
    assert_no_content(api, "PUT", f"{SUBSCRIPTION}?type=QUEUE")
    assert heads(api) == [(0, 0), (1, 0), (2, 0)]


def test_stats_and_assignments_without_consumers(api: Rest) -> None:
    assert_no_content(api, "PUT", SUBSCRIPTION)
    stats = api.json(f"{PATH}/stats")
    assert stats["layout"]["epoch"] == 1
    assert stats["layout"]["segments"]["1"]["parentIds"] == [0]
    details = api.json(SUBSCRIPTION)
    del details["keyRanges"], details["keyRangeLimitReached"]
    del details["allowedActions"], details["refusedActions"]
    for name in ("blockedKeys", "failingKeys", "blockedLimitReached", "acknowledgementWaits", "lastMove"):
        assert not details.pop(name)
    assert stats["subscriptions"] == {"s": details}
    entry = stats["subscriptions"]["s"]
    sizes = {key: each["storageSize"] for key, each in stats["layout"]["segments"].items()}
    assert sizes == {key: each["backlogSize"] for key, each in entry["segments"].items()}
    assert stats["storageSize"] == stats["backlogSize"] == entry["backlogSize"] == sum(sizes.values()) > 0
    assert entry["unackedMessages"] is None
    result = api.json(f"{SUBSCRIPTION}/assignments")
    assert (result["epoch"], result["consumers"]) == (1, [])
    assert result["waitsFor"] == {"1": [0], "2": [0]}


def test_stats_include_unacked_messages_and_producers(api: Rest) -> None:
    assert_no_content(api, "PUT", f"{SUBSCRIPTION}?type=QUEUE")
    topic = topics.get_topic(name=TopicName("public", "default", "orders")).incarnation
    append_batches(get_storage(), SegmentKey(topic, 1), [batch(0, 3, within=LOW)], producer="till")
    get_storage().claim(
        SegmentKey(topic, 0),
        subscription="s",
        consumer="c",
        session="x",
        max_messages=4,
        max_bytes=10**6,
        lease_seconds=3_600.0,
    )
    stats = api.json(f"{PATH}/stats")
    entry = stats["subscriptions"]["s"]
    assert (entry["unackedMessages"], entry["msgBacklog"]) == (4, 17)
    assert {number: each["unackedMessages"] for number, each in entry["segments"].items()} == {
        "0": 4,
        "1": 0,
        "2": 0,
    }
    assert stats["producers"] == [{"producerName": "till", "lastSequence": 2}]
    assert stats["averageMsgSize"] == 0.0
    assert api.json(f"{SUBSCRIPTION}/assignments")["waitsFor"] == {}
    assert all(part["waitsFor"] == [] for part in api.json(SUBSCRIPTION)["segments"].values())


REJECTED: list[tuple[str, str, object, int, str]] = [
    ("PUT", "?type=QUEUE&exclusive=true", None, 400, "invalid_parameter"),
    ("PUT", "?initialPosition=middle", None, 400, "invalid_parameter"),
    ("PUT", "?initialPosition=latest&timestamp=1", None, 400, "invalid_parameter"),
    ("PUT", "?timestamp=1", {"positions": {}}, 400, "invalid_parameter"),
    ("PUT", "?exclusive=perhaps", None, 400, "invalid_parameter"),
    ("PUT", "", {"positions": {"nine": 1}}, 400, "malformed_body"),
    ("PUT", "", {"positions": {"0": -1}}, 400, "malformed_body"),
    ("PUT", "", {"positions": {"0": 1.5}}, 400, "malformed_body"),
    ("PUT", "", {"position": {}}, 400, "unknown_field"),
    ("PUT", "", b"{", 400, "malformed_body"),
    ("PUT", "", {"positions": {"9": 0}}, 404, "segment_not_found"),
    ("PUT", "", {"positions": {"0": 11}}, 400, "position_invalid"),
    ("PUT", "", {"positions": {}, "incarnation": 1}, 400, "invalid_parameter"),
    ("POST", "/seek", None, 400, "invalid_parameter"),
    ("POST", "/seek?timestamp=yesterday", None, 400, "invalid_parameter"),
    ("POST", "/seek?timestamp=-1", None, 400, "invalid_parameter"),
    ("POST", "/seek?timestamp=NaN", None, 400, "invalid_parameter"),
    ("POST", "/seek?timestamp=1&when=2", None, 400, "unknown_field"),
    ("POST", "/seek?timestamp=1&preview=true", None, 404, "subscription_not_found"),
    ("POST", "/seek?timestamp=1", {"positions": {}}, 400, "invalid_parameter"),
    ("POST", "/skip-all", None, 404, "subscription_not_found"),
    ("POST", "/skip-all", {}, 400, "malformed_body"),
    ("POST", "/skip?count=0", None, 400, "invalid_parameter"),
    ("POST", "/skip?count=9223372036854775808", None, 400, "invalid_parameter"),
    ("GET", "/peek?count=101", None, 400, "invalid_parameter"),
    ("GET", "/peek", None, 404, "subscription_not_found"),
    ("GET", "/assignments", None, 404, "subscription_not_found"),
]


@pytest.mark.sweep
@pytest.mark.parametrize(("method", "endpoint", "body", "status", "code"), REJECTED)
def test_invalid_requests_change_nothing(
    api: Rest, method: str, endpoint: str, body: object, status: int, code: str
) -> None:
    assert api.error(method, f"{SUBSCRIPTION}{endpoint}", body) == (status, code)
    assert api.json(f"{PATH}/subscriptions")["subscriptions"] == []


def test_checkpoint_subscription_rejects_seek_and_skip(api: Rest) -> None:
    assert_no_content(api, "PUT", f"{SUBSCRIPTION}?type=CHECKPOINT")
    for endpoint in ("/seek?timestamp=1", "/skip-all", "/skip?count=1"):
        assert api.error("POST", f"{SUBSCRIPTION}{endpoint}") == (409, "subscription_type_mismatch")


@pytest.mark.parametrize(
    ("query", "parameter", "value"),
    [
        ("initialPosition=latest&timestamp=7", "timestamp", 7),
        ("initialPosition=latest", "initialPosition", "latest"),
    ],
)
def test_conflicting_start_positions_are_named_in_error(
    api: Rest, query: str, parameter: str, value: object
) -> None:
    response = api.call("PUT", f"{SUBSCRIPTION}?{query}", {"positions": {"0": 1}})
    fields = response.json()["fields"]
    assert (response.status_code, fields["parameter"], fields["value"]) == (400, parameter, value)
