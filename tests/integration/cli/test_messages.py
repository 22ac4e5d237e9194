"""Produce from files and pipes, and browse, export and import messages."""

import csv
import gzip
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from scalable.client import Admin, Producer, SchemaDecoder
from tests.integration.cli.shell import BLOCK, run_block
from tests.support.cli import Command
from tests.support.paths import ROOT
from tests.support.processes import LiveNode
from tests.support.schemas import ORDER, encode_avro

TOPIC = "orders"


def printed(command: Command, *arguments: str) -> list[Any]:
    result = command(*arguments, "-o", "json")
    assert result.status == 0, result.err
    return [json.loads(line) for line in result.out.splitlines()]


@pytest.mark.nightly
def test_produce_reads_csv_and_json_lines(command: Command, tmp_path: Path) -> None:
    command("topics", "create", TOPIC)
    table, documents = tmp_path / "a.csv", tmp_path / "a.jsonl"
    table.write_bytes(b'\xef\xbb\xbfid,note\r\n007,"two\nlines, one row"\r\n\r\n,keyless\r\n')
    documents.write_text('{"user": {"id": 1.50}}\n\n')
    assert command("produce", TOPIC, "-f", str(table), "--key-field", "id").status == 0
    assert command("produce", TOPIC, "-f", str(documents), "--key-field", "user.id").status == 0
    assert {each["key"]: each["value"] for each in printed(command, "messages", "browse", TOPIC)} == {
        "007": '{"id":"007","note":"two\\nlines, one row"}',
        None: '{"id":"","note":"keyless"}',
        "1.50": '{"user": {"id": 1.50}}',
    }
    for path, content, line, sent in (
        (table, "name\na\n", 1, 0),
        (table, 'id,note\n1,"a\nb"\n2\n3,c\n', 4, 1),
        (table, 'id\n1\n"unclosed\n2\n', 3, 1),
        (table, f"id\n1\n{'k' * 70_000}\n2\n", 3, 1),
        (documents, '{"id": 1}\n{"id"\n', 2, 1),
        (documents, '{"id": 1}\n{}\n', 2, 1),
    ):
        path.write_text(content)
        result = command("produce", TOPIC, "-f", str(path), "--key-field", "id", "-o", "json")
        assert (result.status, result.body["sent"]) == (2, sent)
        assert result.error["reason"].startswith(f"Input line {line} ")


@pytest.mark.nightly
def test_produce_sends_whole_json_values(command: Command, tmp_path: Path) -> None:
    command("topics", "create", TOPIC, "-s", "1")
    source = tmp_path / "a.json"
    indented = '{\n  "id": 3\n}'
    for content in (
        '\ufeff[\n  {"id": 1.50, "tags": [ "a, b" ]},\n  {\n    "id": 2\n  }\n]\n',
        f"{indented}\n",
        '{"id": 4}\n\n{"id": 5}\n',
        "[]",
    ):
        source.write_text(content)
        assert command("produce", TOPIC, "-f", str(source), "--key-field", "id").status == 0

    for name, content, problem in (
        ("a.json", '\n[\n  {"id": 6},\n  {"id" 7}\n]', "Input line 4 is not valid JSON"),
        ("a.json", '[\n  {"id": 6}\n]\n[]', "Input line 4 is not valid JSON"),
        ("a.json", "[1, NaN]", "Input item 2 is not valid JSON"),
        ("a.txt", indented, "Input line 1 begins a JSON document"),
        ("a.txt", '[{"id": 6},\n{"id": 7}]', "Input line 1 begins a JSON document"),
    ):
        (tmp_path / name).write_text(content)
        result = command("produce", TOPIC, "-f", str(tmp_path / name), "-o", "json")
        assert result.error["reason"].startswith(problem)

    stored = [(message["key"], message["value"]) for message in printed(command, "messages", "browse", TOPIC)]
    assert sorted(stored) == [
        ("1.50", '{"id":1.50,"tags":["a, b"]}'),
        ("2", '{"id":2}'),
        ("3", indented),
        ("4", '{"id": 4}'),
        ("5", '{"id": 5}'),
    ]


@pytest.mark.nightly
def test_resume_counts_the_items_of_an_array(command: Command, tmp_path: Path) -> None:
    command("topics", "create", TOPIC)
    source = tmp_path / "a.json"
    produce = (
        "produce",
        TOPIC,
        "-f",
        str(source),
        "--key-field",
        "id",
        "--name",
        "a",
        "--resume",
        "-o",
        "json",
    )

    source.write_text('[{"id": 1}, {"id": 2}, {}]')
    assert command(*produce).error["reason"].startswith("Input item 3 has no field")

    source.write_text('[{"id": 1}, {"id": 2}, {"id": 3}]')
    report = command(*produce).body
    assert (report["sent"], report["duplicates"]) == (1, 2)


@pytest.mark.nightly
def test_produce_converts_other_encodings(command: Command, tmp_path: Path) -> None:
    command("topics", "create", TOPIC)
    table = tmp_path / "a.csv"
    produce = ("produce", TOPIC, "-f", str(table), "-k", "k")
    for encoding in ("utf-16", "cp1252"):
        table.write_text("name\nZoë\n", encoding)
        assert command(*produce, "--encoding", encoding).status == 0
    assert [each["value"] for each in printed(command, "messages", "browse", TOPIC)] == ['{"name":"Zoë"}'] * 2
    for options, problem in (((), "--encoding"), (("--encoding", "ascii"), "not valid ascii")):
        result = command(*produce, *options)
        assert (result.status, "Usage" in result.err) == (2, False)
        assert "Input line 2" in result.err
        assert problem in result.err
    assert "not a known text encoding" in command(*produce, "--encoding", "hex").err


def test_only_resume_skips_stored_lines(command: Command, tmp_path: Path) -> None:
    command("topics", "create", TOPIC, "-s", "2")
    source = tmp_path / "a.jsonl"
    produce = ("produce", TOPIC, "-f", str(source), "--name", "import", "-o", "json")
    source.write_text("1\n2\nbad\n4\n")
    assert command(*produce, "--resume").status == 2
    source.write_text("1\n2\n3\n4\n")
    results = [command(*produce, *flags).body for flags in (["--resume"], ["--resume"], [])]
    assert [(each["sent"], each["duplicates"]) for each in results] == [(2, 2), (0, 4), (4, 0)]
    assert sorted(each["value"] for each in printed(command, "messages", "browse", TOPIC)) == list("11223344")


def test_export_and_import_are_lossless(command: Command, tmp_path: Path) -> None:
    values: list[dict[str, Any]] = [
        {"valueBase64": "/wAK"},
        *({"value": each} for each in (None, "", "null", "é\r\n" * 2_000)),
    ]
    original = [
        {"key": key, **value, "properties": {"n": str(n)}, "eventTimeMs": n, "deliverAtMs": 1_001 * (n % 2)}
        for key in ("", "a", "b", None)
        for n, value in enumerate(values if key is not None else values[:1])
    ]
    source = tmp_path / "original.jsonl"
    source.write_text("".join(json.dumps(each) + "\n" for each in original))
    for topic, segments in (("first", "3"), ("second", "2")):
        command("topics", "create", topic, "-s", segments)
        assert command("messages", "import", topic, "-f", str(source)).status == 0
        source = tmp_path / f"{topic}.jsonl"
        assert command("messages", "export", topic, "-f", str(source)).status == 0
    copied = [json.loads(line) for line in source.read_text().splitlines()]
    assert sorted(copied, key=lambda each: repr(each["key"])) == original
    last = printed(command, "messages", "tail", "second", "-k", "a", "-n", "2", "--idle", "0s")
    assert [(each["eventTimeMs"], each["truncated"]) for each in last] == [(3, False), (4, True)]
    source.write_text("".join(json.dumps(each) + "\n" for each in last))
    assert "line 2 has a truncated value" in command("messages", "import", "first", "-f", str(source)).err


@contextmanager
def piped_producer(
    command: Command, topic: str, *options: str
) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """Yield a producer and its open input pipe, after the producer has stored one line."""
    command("topics", "create", topic)
    reading, writing = os.pipe()
    argv = [sys.executable, "-m", "scalable.cli", "produce", topic, "-f", "-", "-o", "json", *options]
    inherited = signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores SIGINT.
    with subprocess.Popen(argv, cwd=ROOT, stdin=reading, stdout=subprocess.PIPE) as process:
        signal.signal(signal.SIGINT, inherited)
        try:
            os.write(writing, b"first\n")
            assert printed(command, "consume", topic, "-n", "1", "--idle", "60s")[0]["value"] == "first"
            yield process, writing
        finally:
            process.kill()
            os.close(reading)
            os.close(writing)


@pytest.mark.nightly
def test_signal_flushes_piped_lines(command: Command) -> None:
    for number in (signal.SIGINT, signal.SIGTERM):
        with piped_producer(command, number.name, "--flush-timeout", "60") as (process, pipe):
            os.write(pipe, b"a\n" * 900 + b"incomplete")
            process.send_signal(number)
            report = json.loads(process.communicate(timeout=90)[0])
        assert (process.returncode, report["sent"], report["unconfirmedLines"]) == (128 + number, 901, [])
        assert len(printed(command, "messages", "browse", number.name, "-n", "2000")) == 901


def test_signal_reports_unconfirmed_lines(command: Command, live_node: LiveNode) -> None:
    with piped_producer(command, TOPIC, "--flush-timeout", "0.2") as (process, pipe):
        live_node.process.kill_group()
        os.write(pipe, b"a\nb\n")
        process.terminate()
        report = json.loads(process.communicate(timeout=60)[0])
    assert (process.returncode, report["unconfirmedLines"][-2:]) == (3, [2, 3])


@pytest.mark.nightly
@pytest.mark.slow
def test_guide_works(command: Command, live_node: LiveNode, tmp_path: Path) -> None:
    command("topics", "create", TOPIC)
    blocks = BLOCK.findall((ROOT / "docs/how-to/messages.md").read_text())
    script = "".join(['SCALABLE_TOKEN=$(cat "$SCALABLE_TOKEN_FILE")\n', *blocks])
    output = run_block(script, live_node, folder=tmp_path, token_file=tmp_path / "token", timeout_seconds=200)
    assert "orders-copy: 9" in output


@pytest.mark.nightly
def test_policy_and_stats_output(command: Command) -> None:
    command("topics", "create", TOPIC)
    command("autoscale", "set-policy", TOPIC, "maxSegments=8")
    replaced = command("autoscale", "set-policy", TOPIC, "enabled=false", "--replace")
    assert "Removed maxSegments=8" in replaced.err
    stats = command("topics", "stats", TOPIC)
    assert (stats.status, "maxSegments" in stats.out) == (0, False)


@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [
        ("split", "'segments split'"),
        ("produce orders -m a --resume", "requires --name"),
        ("produce orders -f /dev/null --key-field id", "requires --format csv or jsonl"),
        ("consume orders --type queue", "require --subscription"),
    ],
)
def test_usage_error_names_the_remedy(offline_command: Command, arguments: str, remedy: str) -> None:
    result = offline_command(*arguments.split())
    assert (result.status, remedy in result.err) == (2, True)


@pytest.mark.nightly
def test_registered_schema_decodes_values(command: Command, live_node: LiveNode, tmp_path: Path) -> None:
    pears = {"item": "pear", "count": 3, "note": None}
    value, definition = encode_avro(ORDER, pears), tmp_path / "order.avsc"
    definition.write_text(ORDER)
    command("topics", "create", TOPIC)
    assert command("schemas", "register", TOPIC, "--type", "avro", "-f", str(definition)).status == 0
    assert "BACKWARD" in command("schemas", "strategy", TOPIC, "--set", "backward").out
    with Producer(live_node.url, TOPIC, live_node.admin_token) as producer:
        producer.send("k", value)

    assert "AVRO" in command("schemas", "list", TOPIC).out
    assert '{"item":"pear","count":3,"note":null}' in command("messages", "browse", TOPIC, "--decode").out
    with Admin(live_node.url, live_node.admin_token) as admin:
        assert command("schemas", "delete", TOPIC, "--yes").status == 0
        assert SchemaDecoder(admin).decode(TOPIC, value, 0) == pears
    assert command("schemas", "get", TOPIC).status != 0


@pytest.mark.nightly
def test_export_and_import_keep_schemas(command: Command, live_node: LiveNode, tmp_path: Path) -> None:
    definitions, export = [ORDER, ORDER.replace("item", "product")], tmp_path / "export.jsonl"
    value = encode_avro(ORDER, {"item": "pear", "count": 3, "note": None})
    with Admin(live_node.url, live_node.admin_token) as admin:
        for topic, known in ((TOPIC, definitions), ("copy", definitions[1:]), ("bare", [])):
            admin.create_topic(topic)
            admin.set_schema_strategy(topic, "ALWAYS_COMPATIBLE")
            for definition in known:
                admin.register_schema(topic, "AVRO", definition)
    with Producer(live_node.url, TOPIC, live_node.admin_token) as producer:
        for version in (0, 0, 1, 1):
            producer.submit("k", value, schema_version=version)

    assert command("messages", "export", TOPIC, "-f", str(export)).status == 0
    assert command("messages", "import", "copy", "-f", str(export)).status == 0

    copied = printed(command, "messages", "browse", "copy", "--decode")
    assert [each["schemaVersion"] for each in copied] == [1, 1, 0, 0]
    assert [next(iter(json.loads(each["decoded"]))) for each in copied[:3]] == ["item", "item", "product"]
    export.write_text(export.read_text().splitlines()[1])
    assert "line 1 needs schema version 0" in command("messages", "import", "bare", "-f", str(export)).err


@pytest.mark.nightly
def test_refused_search_reports_no_result(command: Command) -> None:
    command("topics", "create", TOPIC)

    result = command("messages", "search", TOPIC, "--field", "country==FR")

    assert result.status == 1
    assert "use one of = !=" in result.err
    assert "Found" not in result.err


@pytest.mark.nightly
def test_search_trace_and_resend(command: Command, live_node: LiveNode, tmp_path: Path) -> None:
    command("topics", "create", TOPIC, "-s", "1")
    command("subscriptions", "create", TOPIC, "-s", "billing", "--type", "queue")
    with Producer(live_node.url, TOPIC, live_node.admin_token) as producer:
        producer.send("ada", gzip.compress(b'{"item": "lamp", "n": 0}'))
        producer.send("bob", '{"item": "desk"}')
        producer.send("ada", '{"item": "lamp", "n": 2}')
        producer.send("=1+1", ' @SUM("A1")', properties={"risky": "yes"})

    search = ("messages", "search", TOPIC, "--field", "item=lamp", "-n", "1")
    first = command(*search, "--from", "1h")
    (continuation,) = re.findall("To continue, add (.*)", first.err)
    second = command(*search, *continuation.split())
    assert (first.out[:4], second.out) == ("0:2\t", '0:0\tada\t{"item": "lamp", "n": 0}\n')
    assert "To continue" not in second.err

    rows = list(csv.DictReader(command("messages", "export", TOPIC, "--format", "csv").out.splitlines()))
    assert [(row["key"], row["value"], row["encoding"]) for row in rows[::3]] == [
        ("ada", '{"item": "lamp", "n": 0}', "decoded"),
        ("'=1+1", '\' @SUM("A1")', "text"),
    ]
    assert json.loads(command("messages", "export", TOPIC, "-p", "risky=yes").out)["key"] == "=1+1"

    assert "0:4" in command("messages", "resend", TOPIC, "0:1", "--key", "ada").err
    lines = command("messages", "trace", TOPIC, "ada", "-n", "2").out.splitlines()
    assert lines[1:] == ["    billing: waiting", '0:4\tada\t{"item": "desk"}', "    billing: waiting"]
    busiest = command("segments", "hot-keys", TOPIC, "-o", "json").body[0]
    assert (busiest["key"], busiest["share"]) == ("ada", 0.6)
