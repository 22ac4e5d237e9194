"""`produce --file` reads files as users save them, and sends them in batches."""

import csv
import json

import pytest

from scalable.client import Admin
from tests.support.file_cases import CASES, EXPORT, PARCEL, STOCK_SCHEMA, generate_tables


@pytest.fixture
def admin(command, live_node):
    with Admin(live_node.url, live_node.admin_token) as client:
        client.create_topic("orders")
        yield client


@pytest.fixture
def produce(command, tmp_path):
    def run(name, content, *options, topic="orders"):
        path = tmp_path / name
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        return command("produce", topic, "-f", str(path), *options)

    return run


def list_stored(admin, topic="orders"):
    messages = admin.browse_messages(topic, count=1_000, decode=True)["messages"]
    return [(message["key"], message["decoded"] or message["value"]) for message in messages]


def to_arguments(case):
    flags = {f"--{name.replace('_', '-')}": value for name, value in case.options.items()}
    return [flag if value is True else f"{flag}={value}" for flag, value in flags.items()]


def find_topic(admin, case):
    """Return the topic that has the case's schema."""
    if not case.schema:
        return "orders"

    topic = f"{case.schema['type']}-{json.loads(case.schema['schema'])['name']}"
    admin.create_topic(topic, exist_ok=True)
    admin.register_schema(topic, case.schema["type"], case.schema["schema"])
    return topic


def test_files_are_read(admin, produce):
    cases = [case for case in [*CASES, *generate_tables(seed=2, count=10)] if case.expected]
    expected = {}

    for case in cases:
        topic = find_topic(admin, case)
        result = produce(case.name, case.content, *to_arguments(case), topic=topic)
        assert result.status == 0, (case.id, result.err)
        expected.setdefault(topic, []).extend(case.expected)

    assert {topic: list_stored(admin, topic) for topic in expected} == expected


@pytest.mark.nightly
def test_refusals_name_the_line_and_the_option(admin, produce):
    for case in (case for case in CASES if case.refusal):
        result = produce(
            case.name, case.content, *to_arguments(case), "-o", "json", topic=find_topic(admin, case)
        )

        reason, refusal = result.error["reason"], case.refusal
        assert (result.status, refusal.words in reason) == (2, True), case.id
        assert f" {refusal.line} " in reason[:16] if refusal.line else reason.startswith("The input"), case.id
        assert refusal.remedy in {None, "key_field"} or f"--{refusal.remedy}".replace("_", "-") in reason, (
            case.id
        )
        assert "--raw" not in reason, case.id
        if not refusal.line or refusal.line == 1:
            assert result.body["sent"] == 0 or case.id == "cut gzip", case.id


@pytest.mark.nightly
def test_dry_run_shows_the_first_messages_and_stores_nothing(admin, produce):
    admin.register_schema("orders", STOCK_SCHEMA["type"], STOCK_SCHEMA["schema"])
    table = "id;qty;price;sold\n" + "A1;3;9.5;true\n" * 12

    shown = produce("a.csv", table, "--key-field", "id", "--dry-run")
    report = produce("a.csv", table, "--dry-run", "-n", "2", "-o", "json").body
    refused = produce("a.csv", table + "A2;many;1;true\n", "--dry-run")

    value = '{"id":"A1","qty":3,"price":9.5,"sold":true}'
    assert shown.out.splitlines() == [f"{line}\tA1\t{value}" for line in [*range(2, 12), 13]]
    assert shown.err.endswith("orders: 12\n")
    assert (report["total"], report["messages"][0]["value"]) == (24, value)
    assert refused.status == 2
    assert "line 14 does not match schema version 0: the field qty must be a long" in refused.err
    assert list_stored(admin) == []


@pytest.mark.nightly
def test_dry_run_shows_the_values_that_avro_would_store(admin, produce):
    admin.register_schema("orders", "AVRO", json.dumps(PARCEL))

    report = produce("a.csv", "id;kg\n" + "007;1.250\n" * 11 + "8;0,5\n", "--dry-run", "-o", "json").body

    assert report["messages"][0]["value"] == '{"id":7,"kg":1250.0,"sent":null}'
    assert report["lastMessage"]["value"] == '{"id":8,"kg":0.5,"sent":null}'


@pytest.mark.nightly
def test_table_that_is_read_twice_is_sent_once(admin, produce):
    admin.register_schema("orders", "AVRO", json.dumps(PARCEL))
    # The second reading starts in the middle of the first, which is beyond its first buffer.
    rows = [f"{n:0200},{'"1,250"' if n == 400 else 9.5}\n" for n in range(900)]

    assert produce("a.csv", "id,kg\n" + "".join(rows), "-k", "k").status == 0

    stored = [json.loads(value) for _, value in list_stored(admin)]
    assert ([parcel["id"] for parcel in stored], stored[400]["kg"]) == (list(range(900)), 1250)


@pytest.mark.nightly
@pytest.mark.parametrize("options", [(), ("-s", "reader", "--ack")])
def test_consume_decodes_values(admin, command, options):
    admin.register_schema("orders", "AVRO", json.dumps(PARCEL))
    command("produce", "orders", "-k", "k", "-m", '{"id": 7}')
    command("produce", "orders", "-k", "k", "-m", "text", "--raw")

    decoded, raw = command("consume", "orders", "-n", "2", "--decode", *options).out.splitlines()

    assert decoded == '0:0\tk\t{"id":7,"kg":null,"sent":null}'
    assert raw.startswith("0:1\tk\ttext (Cannot decode")


def test_csv_export_keeps_negative_numbers(admin, command):
    command("produce", "orders", "--key=-7", "--message=-3.5", "--message=-3+A1")

    rows = csv.DictReader(command("messages", "export", "orders", "--format", "csv").out.splitlines())

    assert [(row["key"], row["value"]) for row in rows] == [("-7", "-3.5"), ("-7", "'-3+A1")]


@pytest.mark.nightly
def test_export_is_copied_with_its_schema_except_in_a_dry_run(admin, command, produce):
    admin.register_schema("orders", "AVRO", '"long"')
    admin.create_topic("copy")
    command("produce", "orders", "-k", "ada", "-m", "7", "-p", "shop=north")
    export = command("messages", "export", "orders").out

    assert produce("export.jsonl", export, "--dry-run", topic="copy").out == "1\tada\t7\n"
    assert admin.get_schema_history("copy")["versions"] == []

    assert produce("export.jsonl", export, topic="copy").status == 0
    (copy,) = admin.browse_messages("copy", decode=True)["messages"]
    assert (copy["key"], copy["decoded"], copy["properties"]) == ("ada", "7", {"shop": "north"})


def test_import_reads_an_export_that_powershell_has_saved(admin, command, tmp_path):
    path = tmp_path / "export.jsonl"
    path.write_text(EXPORT, "utf-16")
    run_import = ("messages", "import", "orders", "-f", str(path))

    assert "Pass --encoding utf-16" in command(*run_import).err
    assert command(*run_import, "--encoding", "utf-16").status == 0
    assert list_stored(admin) == [("ada", "3 apples")]


@pytest.mark.nightly
def test_line_that_cannot_be_sent_is_found_within_its_batch(admin, produce):
    rows = [f"k{number}:v\n" for number in range(2_500)]
    options = ("--key-separator", ":", "--name", "load", "--resume", "-n", "2", "-o", "json")

    refused = produce("a.txt", "".join([*rows[:1_233], "k" * 70_000 + ":v\n", *rows[1_234:]]), *options)
    resumed = produce("a.txt", "".join(rows), *options).body

    assert refused.error["reason"].startswith("Input line 1234 cannot be sent")
    assert (refused.body["sent"], refused.body["unconfirmedLines"][0]) == (2 * 1_233, 1_234)
    assert (resumed["sent"], resumed["duplicates"]) == (2 * 1_267, 2 * 1_233)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", ["stream", "queue", "checkpoint"])
def test_consume_acknowledges_only_the_messages_that_it_prints(admin, command, produce, kind):
    produce("a.txt", "".join(f"{number}\n" for number in range(700)), "-k", "k")
    consume = ("consume", "orders", "-s", "reader", "--type", kind, "--idle", "60s", "-o", "json")

    printed = command(*consume, "-n", "333").out + command(*consume, "-n", "367").out

    assert sorted(int(json.loads(line)["value"]) for line in printed.splitlines()) == list(range(700))


def test_csv_export_tells_excel_its_encoding(admin, command, produce, tmp_path):
    path = tmp_path / "export.csv"
    command("produce", "orders", "-k", "Zürich", "-m", "a")

    command("messages", "export", "orders", "--format", "csv", "-f", str(path))

    assert path.read_bytes().startswith(b'\xef\xbb\xbf"segmentId"')
    assert "is a CSV export" in produce("again.csv", path.read_bytes()).err
