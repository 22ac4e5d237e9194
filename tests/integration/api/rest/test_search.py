"""Search messages by content, decode gzip, and name a segment's busiest keys."""

import base64
import gzip
import json
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlencode

import pytest
from django.db import connection

from scalable.services.messages import browse, hot_keys, search
from scalable.utils.limited_process import LimitedProcess
from tests.support.rest.client import NAMESPACE, Rest, complete_operation
from tests.support.schemas import ORDER, encode_avro
from tests.support.services.transactional_writes import abort
from tests.support.services.transactions import begin

TOPIC = f"{NAMESPACE}/orders"
MESSAGES = f"{TOPIC}/messages"


@pytest.fixture(autouse=True)
def topic(rest: Rest) -> None:
    assert rest.call("PUT", f"{TOPIC}?numInitialSegments=1").status_code == 204


def publish(rest: Rest, *messages: dict[str, Any], query: str = "") -> None:
    response = rest.call("POST", MESSAGES + query, messages)
    assert response.status_code == 200, response.content


def binary(key: str, value: bytes) -> dict[str, Any]:
    return {"key": key, "valueBase64": base64.b64encode(value).decode()}


def pages(rest: Rest, **query: object) -> Iterator[Any]:
    while True:
        page = rest.json(f"{MESSAGES}?{urlencode(query, doseq=True)}")
        yield page
        if not page["hasMore"]:
            return
        query["cursor"] = page["cursor"]


def find(rest: Rest, **query: object) -> str:
    """Return the keys of the matches."""
    return " ".join(each["key"] for page in pages(rest, **query) for each in page["messages"])


def test_text_is_found_in_keys_values_and_properties(rest: Rest) -> None:
    publish(
        rest,
        {"key": "lamp", "value": None},
        {"key": "plain", "value": "Desk LAMP from Malmö"},
        {"key": "labelled", "value": "", "properties": {"item": "Lamps"}},
        {"key": "escaped", "value": json.dumps({"city": "Malmö"})},
        binary("binary", b"\xff\x00lamp"),
        {"key": "other", "value": "chair", "properties": {"lamp": "no"}},
    )
    assert find(rest, text="Lamp") == "lamp plain labelled binary"
    assert find(rest, text="MALMÖ", order="newest") == "escaped plain"
    assert find(rest, text="lamp", property="item=Lamps") == "labelled"
    assert find(rest, property="item=lamps") == find(rest, text="lamp", key="other") == ""


def test_text_is_found_however_json_escaped_it(rest: Rest) -> None:
    values = {
        "заказ отменён": json.dumps({"a": "Заказ отменён"}),
        "at&t": r'{"a":"AT\u0026T"}',
        "/orders/7": r'{"a":"\/orders\/7"}',
        "+47": r'{"a":"\u002B47"}',
        "ok 🍐": r'{"a":"OK \uD83C\udf50", "half": "\ud83c"}',
        'say "hi"\n': r'{"a":"say \"hi\u0022\n"}',
        r"c:\new": r'{"a":"C:\\new\\"}',
        r"d:\temp": r"plain D:\temp",
        "tromsø": json.dumps({"body": json.dumps({"city": "Tromsø"})}),
        "<b>": 'log \\x \\u12\n{"a":"\\u003cb\\u003e"} \\',
    }
    publish(rest, *({"key": str(key), "value": value} for key, value in enumerate(values.values())))
    publish(rest, {"key": "label", "value": "", "properties": {"user": json.dumps({"name": "Zoë"})}})
    assert [find(rest, text=text) for text in [*values, "zoë"]] == [*map(str, range(len(values))), "label"]


def test_json_fields_match_exactly(rest: Rest) -> None:
    values = {
        "number": '{"customer": {"id": 7}, "paid": true, "note": null}',
        "string": '{"customer": {"id": "\\u0037"}, "paid": false}',
        "longer": '{"customer": {"id": 77}, "id": 7}',
        "array": '{"customer": [{"id": 1}, {"id": [6, 7]}]}',
        "dotted": '{"customer.id": 7}',
        "long": '{"customer": {"id": 12345678901234567891}}',
        "broken": '{"customer": {"id": 7}',
    }
    publish(rest, *({"key": key, "value": value} for key, value in values.items()))
    assert find(rest, field="customer.id=7") == "number string array dotted"
    assert find(rest, field=["customer.id=7", "paid=true", "note=null"]) == "number"
    assert find(rest, field="customer.id=12345678901234567891") == "long"
    assert find(rest, field="customer.id=12345678901234567890") == find(rest, field="customer=7") == ""


@pytest.mark.parametrize(
    ("condition", "keys"),
    [
        ("country!=DE", "small text empty"),
        ("total>20", "large"),
        ("total>=20", "large small"),
        ("total<20.5", "small"),
        ("total<=1e3", "large small"),
        ("id>12345678901234567890", "large"),
        ("prices<2", "large"),
        ("prices!=1", "small text empty"),
        ("country>0", ""),
        ('note="<b>"', "small"),
    ],
)
def test_json_fields_are_compared(rest: Rest, condition: str, keys: str) -> None:
    values = {
        "large": '{"country": "DE", "total": 150, "id": 12345678901234567891, "prices": [9, 1]}',
        "small": '{"country": "FR", "total": "20", "id": 12345678901234567890, "note": "<b>"}',
        "text": "country",
        "empty": None,
    }
    publish(rest, *({"key": key, "value": value} for key, value in values.items()))

    assert find(rest, field=condition) == keys


def test_number_equals_itself_with_more_zeros(rest: Rest) -> None:
    totals = {"whole": "100", "double": "100.0", "text": '"100.0"', "tenth": "10.00", "price": "9.50"}
    publish(rest, *({"key": key, "value": f'{{"total": {total}}}'} for key, total in totals.items()))

    assert find(rest, field="total=100") == "whole double"
    assert find(rest, field="total=100.0") == "whole double text"
    assert find(rest, field="total!=100") == "text tenth price"
    assert find(rest, field="total=9.500") == "price"


def test_properties_are_compared(rest: Rest) -> None:
    publish(
        rest,
        {"key": "beat", "value": "", "properties": {"type": "heartbeat", "attempt": "10"}},
        {"key": "order", "value": "", "properties": {"type": "order", "attempt": "2"}},
        {"key": "plain", "value": ""},
    )

    assert find(rest, property="type!=heartbeat") == "order plain"
    assert find(rest, property="attempt>9") == "beat"


def test_undecodable_value_is_not_said_to_differ(rest: Rest) -> None:
    publish(rest, binary("cut", gzip.compress(b'{"country": "DE"}')[:12]))

    (page,) = pages(rest, field="country!=DE")

    assert (page["messages"], page["undecoded"]) == ([], 1)


def find_and_count(rest: Rest, **query: object) -> tuple[str, int]:
    """Return the keys of the matches, and the number of unreadable values."""
    return find(rest, **query), sum(page["undecoded"] for page in pages(rest, **query))


def test_json_with_a_byte_order_mark_is_read(rest: Rest) -> None:
    marked = '\ufeff{"order": "A-1", "city": "München"}'
    encodings = ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"]
    values = {encoding: marked.encode(encoding) for encoding in encodings}
    values["gzip"] = gzip.compress(marked.encode())
    publish(rest, *(binary(key, value) for key, value in values.items()))

    everything = (" ".join(values), 0)
    assert find_and_count(rest, field="order=A-1") == everything
    assert find_and_count(rest, field="order!=A-2") == everything
    assert find_and_count(rest, text="münchen") == everything
    assert find_and_count(rest, field="order!=A-1") == ("", 0)


def test_value_in_an_unknown_encoding_is_counted_and_meets_no_condition(rest: Rest) -> None:
    document = '{"item": "pear", "city": "München"}'
    values = {
        "latin": document.encode("latin-1"),
        "unmarked": '{"item": "pear"}'.encode("utf-16-le"),
        "zipped": gzip.compress('{"item": "pear"}'.encode("utf-16-be")),
        "cut": document.encode("utf-16")[:-1],
        "framed": b"\0\0\0\0\7" + document.encode(),
        "avro": encode_avro(ORDER, {"item": "pear", "count": 3, "note": None}),
    }
    publish(rest, *(binary(key, value) for key, value in values.items()))

    for condition in ("item=pear", "item!=pear", "item!=plum", "count>1"):
        assert find_and_count(rest, field=condition) == ("", 6), condition
    assert find_and_count(rest, text="pear") == ("latin framed avro", 3)


def test_malformed_json_is_counted_but_plain_text_is_not(rest: Rest) -> None:
    values = {"cut": '{"item": "pear", "cou', "log": "[\x1b[32mINFO\x1b[0m]\tsold a pear\r\n"}
    publish(rest, *({"key": key, "value": value} for key, value in values.items()))

    assert find_and_count(rest, field="item=pear") == ("", 1)
    assert find_and_count(rest, field="item!=pear") == ("log", 1)


def test_cursor_belongs_to_its_operator(rest: Rest) -> None:
    cursor = next(pages(rest, field="id=7"))["cursor"]

    assert rest.error("GET", f"{MESSAGES}?field=id!=7&cursor={cursor}") == (400, "invalid_parameter")


def test_condition_that_is_not_understood_is_rejected(rest: Rest) -> None:
    for condition in (
        "a==1",
        "a<>1",
        "a=>1",
        "a!==1",
        "a~=x",
        "a=~x",
        "a = 1",
        "a='x'",
        'a="x',
        "a>x",
        "!=1",
        "a!=x and b>1",
        "a=x OR a=y",
        "a=x&&b!=y",
    ):
        query = urlencode({"field": condition})
        assert rest.error("GET", f"{MESSAGES}?{query}") == (400, "invalid_parameter"), condition


def test_malformed_search_is_rejected(rest: Rest) -> None:
    cursor = next(pages(rest, text="a"))["cursor"]
    for query in ("field=id", "property==a", "&".join(["field=a=b"] * 11), f"text=b&cursor={cursor}"):
        assert rest.error("GET", f"{MESSAGES}?{query}") == (400, "invalid_parameter")


def test_gzip_and_schemas_are_decoded(rest: Rest) -> None:
    publish(rest, binary("zipped", gzip.compress(b'{"item": "pear", "count": 3}')))
    (page,) = pages(rest, field="count=3", decode="true")
    assert [each["decoded"] for each in page["messages"]] == ['{"item": "pear", "count": 3}']

    rest.call("POST", "/admin/v2/schemas/public/default/orders/schema", {"type": "AVRO", "schema": ORDER})
    three, four = (encode_avro(ORDER, {"item": "pear", "count": count, "note": None}) for count in (3, 4))
    publish(rest, binary("avro", three), binary("both", gzip.compress(three)), binary("other", four))
    assert find(rest, field="count=3") == "zipped avro both"


def test_dead_letters_are_decoded_with_the_schema_of_their_origin(rest: Rest) -> None:
    rest.call("PUT", f"{NAMESPACE}/origin")
    rest.call("PUT", f"{NAMESPACE}/origin/schemaCompatibilityStrategy", "ALWAYS_COMPATIBLE")
    for definition in (ORDER, ORDER.replace("item", "product")):
        rest.call(
            "POST", "/admin/v2/schemas/public/default/origin/schema", {"type": "AVRO", "schema": definition}
        )
    value = encode_avro(ORDER, {"item": "pear", "count": 3, "note": None})
    origin = {"original-topic": "topic://public/default/origin"}
    publish(
        rest,
        binary("first", value) | {"properties": origin | {"original-schema-version": "0"}},
        binary("latest", value) | {"properties": origin},
        binary("deleted", value) | {"properties": {"original-topic": "topic://public/default/none"}},
        binary("malformed", value) | {"properties": {"original-topic": "topic://"}},
    )
    assert (find(rest, field="item=pear"), find(rest, field="product=pear")) == ("first", "latest")

    rest.call("POST", f"{TOPIC}/permissions/support", ["read"])
    assert find(Rest("support"), field="count=3") == ""
    assert not any(each["decoded"] for each in next(pages(Rest("support"), decode="true"))["messages"])


def test_values_that_cannot_be_searched_are_counted(rest: Rest) -> None:
    zipped = gzip.compress(b"needle")
    publish(
        rest,
        binary("bomb", gzip.compress(bytes(20_000_000) + b"needle")),
        binary("cut", gzip.compress(b"needle" * 100)[:-4]),
        binary("two streams", gzip.compress(b"hay") + gzip.compress(b"needle" * 100)),
        {"key": "encrypted", "value": "needle", "properties": {"pulsar.encryption": "{}"}},
        binary("good", zipped),
    )
    steps = list(pages(rest, text="needleneedle"))
    assert (any(page["messages"] for page in steps), sum(page["undecoded"] for page in steps)) == (False, 4)
    bomb = next(pages(rest, key="bomb", decode="true"))["messages"][0]
    assert (bomb["decoded"], "expands to more than" in bomb["decodingProblem"]) == (None, True)

    publish(
        rest,
        {"key": "json", "value": "[" * 100_000 + "7"},
        {"key": "json", "value": json.dumps({"id": 7, "padding": "x" * search.MAX_JSON_CHARACTERS})},
    )
    assert sum(page["undecoded"] for page in pages(rest, key="json", field="id=7")) == 2


@pytest.mark.parametrize("order", ["oldest", "newest"])
def test_search_resumes_within_a_batch_and_across_a_split(
    rest: Rest, monkeypatch: pytest.MonkeyPatch, order: str
) -> None:
    publish(rest, *({"key": "k", "value": value} for value in ("hit 1", "miss", "hit 2")))
    complete_operation(rest, f"{TOPIC}/split/0")
    publish(rest, *({"key": "k", "value": value} for value in ("miss", "hit 3")))
    monkeypatch.setattr(browse, "BATCH_SECONDS", 0)

    steps = list(pages(rest, text="hit", order=order))

    assert [(page["scanned"], page["remaining"]) for page in steps] == [(1, left) for left in (4, 3, 2, 1, 0)]
    found = [each["value"] for page in steps for each in page["messages"]]
    assert found == sorted(["hit 1", "hit 2", "hit 3"], reverse=order == "newest")


@pytest.mark.parametrize("read_ahead_bytes", [1, 400, browse.READ_AHEAD_BYTES])
def test_reading_ahead_skips_nothing(
    rest: Rest, monkeypatch: pytest.MonkeyPatch, read_ahead_bytes: int
) -> None:
    monkeypatch.setattr(browse, "READ_AHEAD_BYTES", read_ahead_bytes)
    monkeypatch.setattr(browse, "SUMMARIES_PER_QUERY", 5)
    for number in range(12):
        if number == 6:
            aborted = begin()
            publish(rest, {"key": "aborted", "value": "hit"}, query=f"?transactionId={aborted}")
            abort(aborted)
        publish(rest, {"key": str(number), "value": "miss" if number % 3 else "hit"})
    assert find(rest, text="hit", count=3) == "0 3 6 9"
    assert find(rest, text="hit", order="newest") == "9 6 3 0"


@pytest.mark.django_db(transaction=True)
def test_values_are_matched_without_a_connection(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    for _ in range(3):
        publish(rest, {"key": "k", "value": {"id": 7}})
    connected = []
    original: Any = LimitedProcess.call

    def call(*arguments: Any) -> Any:
        connected.append(connection.connection is not None)
        return original(*arguments)

    monkeypatch.setattr(LimitedProcess, "call", call)
    assert (find(rest, field="id=7"), connected) == ("k k k", [False] * 3)


def read_hot_keys(rest: Rest, query: str = "") -> tuple[int, list[tuple[Any, ...]]]:
    found = rest.json(f"{TOPIC}/segments/0/hotKeys{query}")
    return found["sampledMessages"], [(each["key"], each["share"]) for each in found["keys"]]


def test_hot_keys_are_ranked_by_messages_or_bytes(rest: Rest) -> None:
    assert read_hot_keys(rest) == (0, [])
    publish(rest, *({"key": key, "value": "v"} for key in ["hot"] * 6 + [None] * 2 + ["cold"]))
    publish(rest, {"key": "heavy", "value": "v" * 1_000})
    aborted = begin()
    publish(rest, *[{"key": "aborted", "value": "v"}] * 20, query=f"?transactionId={aborted}")
    for _ in ("open", "aborted"):
        assert read_hot_keys(rest, "?count=3") == (10, [("heavy", 0.1), ("hot", 0.6), (None, 0.2)])
        abort(aborted)
    assert rest.error("GET", f"{TOPIC}/segments/9/hotKeys") == (404, "segment_not_found")


def test_hot_keys_come_from_a_bounded_and_recent_sample(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    for key in ("old", "mid", "new"):
        publish(rest, *[{"key": key, "value": "v"}] * 5)
    with connection.cursor() as cursor:
        cursor.execute("UPDATE segment_batch SET appended_at = to_timestamp(least(base_offset, 5) * 1000)")
    assert read_hot_keys(rest) == (10, [("new", 0.5), ("mid", 0.5)])
    for limit in ("SAMPLE_MESSAGES", "SAMPLE_BATCHES", "SAMPLE_BYTES"):
        with monkeypatch.context() as patch:
            patch.setattr(hot_keys, limit, 1)
            assert read_hot_keys(rest) == (5, [("new", 1.0)])
