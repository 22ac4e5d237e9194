"""Uploads of files: what is stored, what is refused, and how an interrupted upload continues."""

import gzip
import hashlib
import json
from urllib.parse import urlencode

import pytest

from scalable.domain.errors import DiskFull
from scalable.models import IdempotentRequest
from scalable.services import quotas
from scalable.services.uploads import files
from scalable.services.uploads.checker import CHUNK_MESSAGES
from tests.support.file_cases import CASES, generate_tables
from tests.support.rest.client import NAMESPACE, Rest, complete_operation
from tests.support.schemas import record

TOPIC = f"{NAMESPACE}/orders"
SCHEMAS = "/admin/v2/schemas/public/default/orders"
COUNT = CHUNK_MESSAGES + 100
NUMBERS = ("id,n\n" + "".join(f"k{n % 7},{n}\n" for n in range(COUNT))).encode()
COUNTED = json.dumps(record("Order", id="string", n="int"))


@pytest.fixture(autouse=True)
def topic(rest):
    assert rest.call("PUT", f"{TOPIC}?numInitialSegments=2").status_code == 204


def upload(rest, content, upload_id="u", **query):
    return rest.call(
        "PUT", f"{TOPIC}/uploads/{upload_id}?{urlencode({'fileName': 'a.csv', **query})}", content
    )


def read(rest, path=TOPIC):
    messages, cursor = [], ""
    while True:
        page = rest.json(f"{path}/messages?count=1000&decode=true{cursor}")
        messages += page["messages"]
        if not page["hasMore"]:
            return messages
        cursor = f"&{urlencode({'cursor': page['cursor']})}"


def read_numbers(rest):
    return [int(json.loads(message["decoded"] or message["value"])["n"]) for message in read(rest)]


def to_parameter(option):
    return option.replace("_f", "F").replace("_m", "M")


def add_schema(rest, definition, kind="AVRO"):
    assert rest.call("POST", f"{SCHEMAS}/schema", {"type": kind, "schema": definition}).status_code == 200


@pytest.fixture
def fail_second_batch(monkeypatch):
    admit, calls = quotas.admit, []

    def admit_all_but_one(*arguments):
        calls.append(arguments)
        if len(calls) == 2:
            raise DiskFull
        return admit(*arguments)

    monkeypatch.setattr(quotas, "admit", admit_all_but_one)


@pytest.mark.nightly
def test_every_file_is_stored_as_expected_or_refused(rest, subtests):
    for number, case in enumerate([*CASES, *generate_tables(seed=1, count=20)]):
        if "key_separator" in case.options:  # Only the CLI has this option.
            continue
        with subtests.test(case.id):
            path = f"{TOPIC}-{number}" if case.expected or case.schema else TOPIC
            if path != TOPIC:
                rest.call("PUT", f"{path}?numInitialSegments=1")
            if case.schema:
                assert rest.call("POST", f"{SCHEMAS}-{number}/schema", case.schema).status_code == 200

            options = {
                to_parameter(name): "true" if value is True else value for name, value in case.options.items()
            }
            query = urlencode({"fileName": case.name, **options})
            answer = rest.call("PUT", f"{path}/uploads/u?{query}", case.content).json()

            if case.refusal:
                assert case.refusal.words in answer["reason"]
                assert answer["fields"]["line"] == case.refusal.line
                assert answer["fields"]["parameter"] == (
                    case.refusal.remedy and to_parameter(case.refusal.remedy)
                )
            elif not case.expected:
                assert answer["reason"] == "The file has no messages to send."
            else:
                assert answer.get("stored") == len(case.expected), answer
                shown = [(message["key"], message["value"]) for message in answer["firstMessages"]]
                assert shown == [(key, value and value[:1_000]) for key, value in case.expected[:5]]
                assert answer["lastMessage"]["value"] == case.expected[-1][1][:1_000]
                stored = [(each["key"], each["decoded"] or each["value"]) for each in read(rest, path)]
                assert stored == case.expected
    assert read(rest) == []


def test_bad_last_line_stores_nothing(rest, settings):
    add_schema(rest, COUNTED)
    settings.SCALABLE_MAX_MESSAGE_BYTES = 100_000
    for last_line, words in [
        ("k,1,2", "3 fields"),
        ("k,many", "does not match the topic's schema"),
        (f"{'k' * 70_000},1", "a key has 70000 bytes"),
        (f"{'k' * 100_001},1", "a message can have 100,000"),
    ]:
        error = upload(rest, NUMBERS + last_line.encode(), keyField="id").json()
        assert (error["code"], error["fields"]["line"]) == ("file_invalid", COUNT + 2)
        assert words in error["reason"]
    assert read(rest) == []


def test_key_field_of_plain_lines_is_refused(rest):
    assert "no key field" in upload(rest, b"id\n1\n", fileName="a.txt", keyField="id").json()["reason"]


@pytest.mark.parametrize("parameter", ["encoding", "delimiter", "format", "decimalMark"])
def test_typo_names_its_parameter(rest, parameter):
    assert upload(rest, NUMBERS, **{parameter: "nope"}).json()["fields"]["parameter"] == parameter


def test_only_what_was_previewed_is_stored(rest):
    preview = upload(rest, b"id;n\nk;1\n", preview="true").json()
    assert (preview["total"], preview["stored"], preview["delimiter"]) == (1, 0, ";")
    assert preview["keyFields"] == ["id", "n"]

    assert upload(rest, b"id;n\nk;2\n", digest=preview["digest"]).json()["code"] == "upload_changed"
    add_schema(rest, COUNTED)
    assert upload(rest, b"id;n\nk;1\n", digest=preview["digest"]).json()["code"] == "upload_changed"
    assert read(rest) == []

    preview = upload(rest, b"id;n\nk;1\n", preview="true").json()
    assert upload(rest, b"id;n\nk;1\n", digest=preview["digest"]).json()["stored"] == 1
    assert [message["schemaVersion"] for message in read(rest)] == [0]


@pytest.mark.parametrize("options", [{}, {"keyField": "id"}])
def test_refused_upload_continues_after_a_split(rest, fail_second_batch, options):
    error = upload(rest, NUMBERS, **options).json()
    assert error["code"] == "disk_full"
    assert error["fields"] == {"stored": CHUNK_MESSAGES, "total": COUNT, "next_line": CHUNK_MESSAGES + 2}

    for segment_id in (0, 1):
        complete_operation(rest, f"{TOPIC}/split/{segment_id}")
    for already_stored in (CHUNK_MESSAGES, COUNT):
        answer = upload(rest, NUMBERS, **options).json()
        assert (answer["stored"], answer["alreadyStored"]) == (COUNT, already_stored)

    numbers = read_numbers(rest)
    assert sorted(numbers) == list(range(COUNT))
    if options:
        assert [n for n in numbers if n % 7 == 0] == list(range(0, COUNT, 7))


def test_preview_finds_the_upload_to_continue(rest, fail_second_batch):
    def find(content, client=rest, **query):
        return upload(client, content, "other", preview="true", **query).json()["earlier"]

    assert find(NUMBERS) is None
    upload(rest, NUMBERS, keyField="id")

    (listed,) = rest.json(f"{TOPIC}/uploads")["uploads"]
    assert (listed["uploadId"], listed["stored"], listed["parameters"]["keyField"]) == (
        "u",
        CHUNK_MESSAGES,
        "id",
    )
    assert find(NUMBERS, keyField="id") == {**listed, "sameFile": True, "continuable": True}
    assert find(NUMBERS, keyField="id", header="true") == {**listed, "sameFile": True, "continuable": False}
    assert find(NUMBERS, fileName="b.csv")["sameFile"]
    assert find(b"id\nk\n") == {**listed, "sameFile": False, "continuable": False}
    assert find(b"id\nk\n", fileName="b.csv") is None

    rest.call("POST", f"{TOPIC}/permissions/loader", ["produce"])
    assert find(NUMBERS, Rest("loader")) is None
    assert Rest("loader").json(f"{TOPIC}/uploads") == {"uploads": []}

    upload(rest, NUMBERS, keyField="id")
    finished = find(NUMBERS, keyField="id")
    assert (finished["stored"], finished["continuable"]) == (COUNT, False)
    assert rest.json(f"{TOPIC}/uploads") == {"uploads": []}


def test_upload_that_the_last_release_has_begun_continues(rest):
    options = (
        "ReadOptions(format=None, encoding=None, delimiter=None, key_field=None, key_separator=None, "
        "schema=None, max_bytes=None, max_record_bytes=67108864, is_live=False, checks_array_first=False)"
    )
    content = b"n\n1\n2\n"
    digest = hashlib.sha256(f"('a.csv', {options}, 1)".encode() + content).hexdigest()
    rest.call("POST", f"{TOPIC}/uploads/u/stop")
    body = {"file_digest": digest, "schema_version": None, "stored": 1, "total": 2, "next_line": 3}
    IdempotentRequest.objects.filter(key__startswith="upload").update(body=json.dumps(body))

    assert upload(rest, content, preview="true").json()["earlier"] is None
    assert upload(rest, content).json()["alreadyStored"] == 1
    assert read_numbers(rest) == [2]


def test_edited_file_does_not_continue_an_upload(rest, fail_second_batch):
    upload(rest, NUMBERS)
    edited = NUMBERS.replace(b"k0", b"k9")
    assert upload(rest, edited).json()["code"] == "upload_changed"

    position = rest.call("POST", f"{TOPIC}/uploads/u/stop").json()
    assert upload(rest, edited, "rest", firstLine=position["nextLine"]).json()["stored"] == 100
    assert not upload(rest, NUMBERS, preview="true").json()["earlier"]["continuable"]
    assert rest.json(f"{TOPIC}/uploads") == {"uploads": []}
    assert sorted(read_numbers(rest)) == list(range(COUNT))


def test_rest_is_encoded_like_the_start_although_the_schema_has_changed(rest, fail_second_batch):
    add_schema(rest, COUNTED)
    upload(rest, NUMBERS)
    rest.call("PUT", f"{TOPIC}/schemaCompatibilityStrategy", "ALWAYS_COMPATIBLE")
    add_schema(rest, json.dumps(record("Order", total="long")))
    digest = upload(rest, NUMBERS, preview="true").json()["digest"]
    assert upload(rest, NUMBERS, digest=digest).json()["stored"] == COUNT
    assert {message["schemaVersion"] for message in read(rest)} == {0}


def test_upload_continues_when_the_quota_has_room(rest):
    rest.call("POST", f"{TOPIC}/quota", {"storageBytes": 1})
    error = upload(rest, NUMBERS).json()
    assert (error["code"], error["fields"]["stored"]) == ("quota_exceeded", CHUNK_MESSAGES)

    rest.call("POST", f"{TOPIC}/quota", {"storageBytes": 10**9})
    quotas.invalidate_credits()
    assert upload(rest, NUMBERS).json()["stored"] == COUNT
    assert sorted(read_numbers(rest)) == list(range(COUNT))


def test_upload_of_a_paused_role_continues_after_the_pause(rest, fail_second_batch):
    rest.call("POST", f"{TOPIC}/permissions/loader", ["produce"])
    upload(Rest("loader"), NUMBERS)

    assert rest.call("POST", f"{TOPIC}/pauseWrites", {"roles": ["loader"]}).status_code < 300
    error = upload(Rest("loader"), NUMBERS).json()
    assert (error["code"], error["fields"]["stored"]) == ("writes_paused", CHUNK_MESSAGES)

    assert rest.call("POST", f"{TOPIC}/resumeWrites", {}).status_code < 300
    assert upload(Rest("loader"), NUMBERS).json()["stored"] == COUNT
    assert sorted(read_numbers(rest)) == list(range(COUNT))


def test_id_belongs_to_one_role_and_one_topic(rest):
    assert rest.call("POST", f"{TOPIC}/permissions/loader", ["produce"]).status_code == 204
    assert upload(rest, b"n\n1\n").json()["alreadyStored"] == 0
    assert upload(Rest("loader"), b"n\n1\n").json()["alreadyStored"] == 0
    assert read_numbers(rest) == [1, 1]

    rest.call("DELETE", f"{TOPIC}?force=true")
    assert rest.call("PUT", f"{TOPIC}?recreate=true").status_code == 204
    assert upload(rest, b"n\n1\n").json()["alreadyStored"] == 0


def test_file_beyond_the_limit_is_refused(rest, monkeypatch):
    monkeypatch.setattr(files, "MAX_FILE_BYTES", len(NUMBERS) - 1)
    for content in (NUMBERS, gzip.compress(NUMBERS)):
        response = upload(rest, content)
        assert (response.status_code, response.json()["code"]) == (413, "file_too_large")


def test_refused_export_leaves_no_schema(rest):
    history = {
        "versions": [
            {
                "version": 0,
                "type": "AVRO",
                "data": COUNTED,
                "properties": {},
                "timestamp": 0,
                "deleted": False,
            }
        ]
    }
    message = {
        "key": None,
        "properties": {},
        "eventTimeMs": 0,
        "deliverAtMs": 0,
        "schemaVersion": 0,
        "valueBase64": "AmsC",
    }
    export = json.dumps({**message, "schemaHistory": history}).encode() + b"\n"

    assert upload(rest, export + b"{nope}", fileName="a.jsonl").json()["fields"]["line"] == 2
    preview = upload(rest, export, fileName="a.jsonl", preview="true").json()
    assert (preview["format"], preview["lastMessage"]["value"]) == ("messages", '{"id":"k","n":1}')
    assert rest.json(f"{SCHEMAS}/history")["versions"] == []

    assert rest.call("POST", f"{TOPIC}/permissions/loader", ["produce"]).status_code == 204
    for _ in range(2):
        assert upload(Rest("loader"), export, fileName="a.jsonl").json()["stored"] == 1
    assert read_numbers(rest) == [1]
