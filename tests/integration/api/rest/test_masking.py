"""A role with the inspect permission sees only the visible fields, and can test no guess of the others."""

import base64
import gzip
import json
import random

import pytest

from scalable.domain.errors import StoredBatchLost
from scalable.services.masking import runs
from scalable.services.messages import browse
from tests.support.rest.changes import apply, change
from tests.support.rest.client import NAMESPACE, Rest, complete_operation
from tests.support.rest.masking import (
    make_inspected,
    masked_path,
    move_new_batches,
    publish,
    read_pages,
    read_values,
)
from tests.support.schemas import encode_avro, protobuf_definition, record
from tests.support.services.transactions import begin

pytestmark = [pytest.mark.core, pytest.mark.usefixtures("db")]

SEEDS = [*range(2), *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(2, 20))]
FIRST_MS = 1_600_000_000_000


def binary(value, **fields):
    return {"valueBase64": base64.b64encode(value).decode(), **fields}


def register(topic, kind, definition):
    Rest().call("PUT", f"{NAMESPACE}/{topic}/schemaCompatibilityStrategy", "ALWAYS_COMPATIBLE")
    response = Rest().call(
        "POST", f"/admin/v2/schemas/public/default/{topic}/schema", {"type": kind, "schema": definition}
    )
    assert response.status_code < 300, response.content


def test_nothing_is_visible_by_default_and_a_change_reaches_an_open_tail():
    make_inspected("orders")
    order = {"key": "ada", "value": {"id": 7, "name": "Ada"}, "properties": {"region": "eu", "mail": "a@b"}}
    publish("orders", order)

    (page,) = read_pages("orders")
    (hidden,) = page["messages"]
    assert hidden == {"id": hidden["id"], "storedAtMs": hidden["storedAtMs"], "value": "{}", "properties": {}}

    apply(change("", "visibleFields", ["key", "value.id", "properties.region"]))
    publish("orders", order)
    (shown,) = next(read_pages("orders", cursor=page["tailCursor"]))["messages"]
    assert (shown["key"], shown["value"], shown["properties"]) == ("ada", '{"id":7}', {"region": "eu"})
    assert len(read_values("orders", key="ada", field="id>6", property="region=eu", text="EU")) == 2

    apply(change("orders", "visibleFields", ["none"]))
    assert read_values("orders") == ["{}", "{}"]


@pytest.mark.parametrize("query", [{"key": "ada"}, {"field": "name!=Ada"}, {"property": "mail=a@b"}])
def test_filter_on_a_hidden_part_is_refused(query):
    make_inspected("orders", ["value.id"])

    assert Rest("support").error("GET", masked_path("orders", **query)) == (400, "invalid_parameter")


def test_paths_reach_into_avro_protobuf_and_gzip():
    make_inspected("orders", ["value.methods.name"])
    method = {
        "type": "record",
        "name": "Method",
        "fields": [{"name": name, "type": "string"} for name in ("name", "card")],
    }
    methods = {"type": "array", "items": method}
    value = {"methods": [{"name": "pay", "card": "secret"}]}
    definition = json.dumps(record("Api", methods=methods))

    register("orders", "AVRO", definition)
    publish("orders", binary(gzip.compress(encode_avro(definition, value))))
    publish("orders", {"value": value}, binary(json.dumps(value).encode(), schemaVersion=0))
    register("orders", "PROTOBUF_NATIVE", protobuf_definition())
    publish(
        "orders", {"value": {"name": "secret", "methods": [{"name": "pay", "request_type_url": "secret"}]}}
    )

    shown = '{"methods":[{"name":"pay"}]}'
    assert sorted(read_values("orders")) == [shown, shown, shown, "{}"]
    assert read_values("orders", field="methods.name=pay") == [shown] * 3


def test_id_selects_its_message_and_tells_only_a_reader_where_it_is():
    make_inspected("orders", ["value.id"], segments=2)
    make_inspected("other")
    publish("orders", *({"key": str(number), "value": {"id": number}} for number in range(6)))
    message = next(read_pages("orders"))["messages"][3]

    (page,) = read_pages("orders", id=message["id"])
    assert (page["messages"], "position" in page) == ([message], False)

    position = next(read_pages("orders", "admin", id=message["id"]))["position"]
    whole = Rest().json(
        f"{NAMESPACE}/orders/messages?segmentId={position['segmentId']}&offset={position['offset']}"
    )
    assert json.loads(whole["messages"][0]["value"]) == json.loads(message["value"])

    whole_cursor = whole["cursor"]
    for topic, query in (
        ("other", {"id": message["id"]}),
        ("orders", {"id": "é"}),
        ("orders", {"cursor": whole_cursor}),
    ):
        assert Rest("support").error("GET", masked_path(topic, **query)) == (400, "invalid_parameter")


def test_only_an_administrator_can_preview_other_fields():
    make_inspected("orders", ["value.id"])
    publish("orders", {"value": {"id": 7, "name": "Ada"}})
    proposal = {"preview": "true", "visibleFields": "value.name"}

    assert read_values("orders", "admin", **proposal) == ['{"name":"Ada"}']
    assert read_values("orders", "admin", preview="true") == ["{}"]
    assert Rest("support").error("GET", masked_path("orders", **proposal)) == (403, "forbidden")
    assert Rest("support").error("GET", masked_path("orders", visibleFields="value.name"))[0] == 400


def test_attached_topic_is_refused():
    response = Rest().call("GET", "/admin/v2/scalable/pulsar.prod.acme/shop/orders/maskedMessages")

    assert (response.json()["code"], "mask messages" in response.json()["reason"]) == (
        "owned_by_pulsar",
        True,
    )


def test_errors_name_no_position(monkeypatch):
    make_inspected("orders")
    publish("orders", {"value": "a"})

    def lose(*_):
        raise StoredBatchLost(segment_id=0, offset=4711, count=1, problem="has lost it")

    monkeypatch.setattr(browse.PageScan, "_fetch", lose)
    response = Rest("support").call("GET", masked_path("orders"))

    assert (response.json()["code"], b"4711" in response.content) == ("masked_read_failed", False)


def test_open_transaction_stays_invisible():
    make_inspected("orders", ["value.id"])
    path = f"{NAMESPACE}/orders/messages?transactionId={begin()}"
    assert Rest().call("POST", path, {"value": {"id": 1}}).status_code == 200

    (page,) = read_pages("orders")

    assert (page["messages"], page["heldBack"]) == ([], 1)


def test_masked_read_is_audited_and_does_not_cover_a_whole_one(rest):
    make_inspected("orders")
    read_values("orders")
    apply(change("", "grant", ["read"], role="support"))
    Rest("support").json(f"{NAMESPACE}/orders/messages")
    read_values("orders")

    events = rest.json("/admin/v2/audit?action=topic.read")["events"]

    assert [event["after"]["operation"] for event in events] == ["browseMessages", "inspectMessages"]


@pytest.mark.parametrize("order", ["oldest", "newest"])
@pytest.mark.parametrize(("module", "limit"), [(runs, "MAX_RUN_MESSAGES"), (browse, "MAX_SCAN_BATCHES")])
def test_pages_of_a_busy_second_have_each_message_once(rest, monkeypatch, order, module, limit):
    monkeypatch.setattr(module, limit, 4 if module is runs else 2)
    make_inspected("orders", ["value.id"], segments=2)
    for second, numbers in enumerate((range(2), range(2, 14), range(14, 24))):
        publish("orders", *({"key": str(number), "value": {"id": number}} for number in numbers))
        move_new_batches(to_second=second)
        if second == 1:
            complete_operation(rest, f"{NAMESPACE}/orders/split/0")

    read = list(read_pages("orders", order=order, count=3))

    numbers = [json.loads(message["value"])["id"] for page in read for message in page["messages"]]
    assert sorted(numbers) == list(range(24))
    assert sum(page["scanned"] for page in read) == 24


@pytest.mark.parametrize("order", ["oldest", "newest"])
def test_another_node_continues_within_a_second(order):
    make_inspected("orders", ["value.id"], segments=2)
    publish("orders", *({"key": str(number), "value": {"id": number}} for number in range(7)))
    move_new_batches(to_second=0)

    values = []
    for page in read_pages("orders", order=order, count=3):
        values += [message["value"] for message in page["messages"]]
        runs._open_runs.clear()

    assert values == sorted((f'{{"id":{number}}}' for number in range(7)), reverse=order == "newest")


@pytest.mark.usefixtures("sources")
@pytest.mark.parametrize(
    ("topic", "properties"), [("orders", {}), ("failures", {"original-topic": "public/default/orders"})]
)
def test_change_applies_within_a_second_that_a_page_has_begun(topic, properties):
    make_inspected(topic)
    publish(topic, *[{"value": LETTER, "properties": properties}] * 3)
    first = next(read_pages(topic, count=1))
    assert first["messages"][0]["value"] == ONLY_ID

    apply(change("orders", "visibleFields", ["none"]))

    assert read_values(topic, cursor=first["cursor"]) == ["{}", "{}"]


def test_messages_of_a_visible_key_stay_in_order():
    make_inspected("orders", ["key", "value.step"], segments=2)
    publish("orders", *({"key": "ada", "value": {"step": step}} for step in (3, 1, 2)))

    assert read_values("orders", count=2) == ['{"step":3}', '{"step":1}', '{"step":2}']


# Dead letters

LETTER = {"id": 1, "name": "Ada"}
ONLY_ID = '{"id":1}'


def read_letter(topic, origin):
    properties = {"original-topic": f"topic://{origin}"} if origin else {}
    cursor = next(read_pages(topic))["tailCursor"]
    publish(topic, {"value": LETTER, "properties": properties})
    (value,) = read_values(topic, cursor=cursor)
    return value


@pytest.fixture
def sources(db):
    """Only `orders` hides the name."""
    apply(change("", "visibleFields", ["value.id", "value.name"]))
    make_inspected("orders", ["value.id"])
    make_inspected("open")
    apply(*(change(topic, "subscription", {}, subscription="s") for topic in ("orders", "open")))


@pytest.mark.usefixtures("sources")
@pytest.mark.parametrize(
    ("topic", "shown_by_origin"),
    [
        ("orders-s-DLQ", {"orders": ONLY_ID, "open": ONLY_ID, "": ONLY_ID, "gone": "{}"}),
        ("orders-s-RETRY", {"orders": ONLY_ID, "open": ONLY_ID, "": ONLY_ID}),
        ("open-s-DLQ", {"open": '{"id":1,"name":"Ada"}', "orders": ONLY_ID}),
        ("gone-s-DLQ", {"gone": "{}", "": "{}", "open": ONLY_ID}),
        ("failures", {"orders": ONLY_ID, "open": ONLY_ID, "failures": ONLY_ID, "a/b": "{}"}),
    ],
)
def test_dead_letter_shows_no_more_than_its_source_whatever_it_states(topic, shown_by_origin):
    make_inspected(topic)

    shown = {origin: read_letter(topic, origin and f"public/default/{origin}") for origin in shown_by_origin}

    assert shown == shown_by_origin
    assert read_letter(topic, "public/elsewhere/open") == "{}"


@pytest.mark.usefixtures("sources")
def test_new_topic_with_the_name_of_the_source_does_not_widen_old_letters(rest):
    make_inspected("failures")
    assert read_letter("failures", "public/default/orders") == ONLY_ID

    rest.call("DELETE", f"{NAMESPACE}/orders?force=true")
    make_inspected("orders")

    assert read_values("failures") == ["{}"]


def test_dead_letter_is_never_decoded_with_a_guessed_schema():
    apply(change("", "visibleFields", ["value.status"]))
    written = json.dumps(record("Order", mail="string", status="string"))
    for topic in ("orders", "failures"):
        make_inspected(topic)
    for definition in (written, json.dumps(record("Order", status="string", mail="string"))):
        register("orders", "AVRO", definition)

    value = encode_avro(written, {"mail": "secret", "status": "paid"})
    origin = {"original-topic": "topic://public/default/orders"}
    publish("orders", binary(value, schemaVersion=0))
    publish(
        "failures",
        binary(value, properties=origin),
        binary(value, properties=origin | {"original-schema-version": "0"}),
        binary(value, properties=origin | {"original-message-id": "0:0"}),
    )

    assert sorted(read_values("failures")) == ['{"status":"paid"}', "{}", "{}"]


def test_forged_dead_letter_tests_no_guess():
    apply(change("", "visibleFields", ["value.status"]))
    definition = json.dumps(record("Order", mail="string", status="string"))
    for topic in ("orders", "failures"):
        make_inspected(topic)
    register("orders", "AVRO", definition)

    right, wrong = (encode_avro(definition, {"mail": mail, "status": "paid"}) for mail in ("ada", "grace"))
    publish("orders", binary(right, schemaVersion=0))
    origin = {"original-topic": "topic://public/default/orders", "original-message-id": "0:0"}
    publish("failures", binary(right, properties=origin), binary(wrong, properties=origin))

    assert read_values("failures") == ["{}", "{}"]
    assert sorted(read_values("failures", "admin")) == ['{"status":"paid"}', "{}"]


# Two topics that differ only in hidden parts

WORDS = ["paid", "open", "ada", "7", "grace"]


def make_visible(chance):
    if chance.random() < 0.2:
        return {}, {}
    items = [{"sku": chance.choice(WORDS)} for _ in range(chance.randrange(3))]
    value = {"status": chance.choice(WORDS), "total": chance.randrange(10), "items": items}
    return value, chance.choice([{}, {"region": chance.choice(WORDS)}])


def add_hidden(value, properties, chance):
    """The hidden parts use the same words as the visible ones, so that a careless filter would match them."""
    word = chance.choice(WORDS)
    key = chance.choice([None, word, str(chance.random())])
    message = {"key": key, "properties": {word: word, **properties}, "eventTimeMs": 0}
    if not value:
        unreadable = [b"\xff" + word.encode(), word.encode(), b'{"status": "paid"', b'{"status": {"a": 1}}']
        encrypted = {"value": {"status": word}, "properties": {"pulsar.encryption": "{}"}}
        return message | chance.choice([{"value": None}, encrypted, *map(binary, unreadable)])

    items = [item | {word: word} for item in value["items"]] + [{"note": word}] * chance.randrange(2)
    hidden = chance.choice([word, float("nan"), {"status": word}, word * chance.randrange(20_000)])
    members = list((value | {"items": items, word: hidden}).items())
    text = json.dumps(dict(chance.sample(members, len(members))), indent=chance.choice([None, 2])).encode()
    return message | binary(chance.choice([text, gzip.compress(text)]))


def make_query(chance):
    word = chance.choice(WORDS)
    filters = [
        {},
        {"text": word},
        {"key": word},
        {"field": chance.choice([f"status={word}", f"status!={word}", "total>4", f"items.sku={word}"])},
        {"field": f"{word}={word}"},
        {"property": chance.choice([f"region={word}", f"region!={word}", f"{word}={word}"])},
    ]
    times = [
        {},
        {"sinceMs": FIRST_MS + chance.randrange(12)},
        {"untilMs": FIRST_MS + 1_000 + chance.randrange(12)},
    ]
    paging = {"order": chance.choice(["oldest", "newest"]), "count": chance.choice([3, 7, 100])}
    return chance.choice(filters) | chance.choice(times) | paging


def list_answers(topic, query):
    """Return the responses, with the lengths of ids and cursors in their place."""
    refusal = Rest("support").call("GET", masked_path(topic, **query))
    if refusal.status_code != 200:
        return refusal.json()

    answers = []
    for page in read_pages(topic, **query):
        messages = [message | {"id": len(message["id"])} for message in page["messages"]]
        answers.append(
            page | {"messages": messages} | {name: len(page[name]) for name in ("cursor", "tailCursor")}
        )
    return answers


@pytest.mark.parametrize("seed", SEEDS)
def test_topics_that_differ_only_in_hidden_parts_give_the_same_answers(seed):
    chance = random.Random(seed)
    topics = ("left", "right")
    for topic in topics:
        make_inspected(
            topic, ["value.status", "value.total", "value.items.sku", "properties.region"], segments=4
        )

    for second in range(3):
        visible = [make_visible(chance) for _ in range(chance.randrange(4, 14))]
        for topic in topics:
            publish(topic, *(add_hidden(*parts, chance) for parts in visible))
        move_new_batches(to_second=second)

    assert any("status" in value for value in read_values("left"))
    for _ in range(15):
        query = make_query(chance)
        assert list_answers("left", query) == list_answers("right", query), query


def test_page_does_not_end_early_because_of_large_hidden_values():
    make_inspected("orders", ["value.id"])
    for number in range(3):
        publish("orders", {"value": {"id": number, "scan": "x" * 2_200_000}})

    (page,) = read_pages("orders", field="id>=0")

    assert (len(page["messages"]), page["undecoded"]) == (3, 0)
