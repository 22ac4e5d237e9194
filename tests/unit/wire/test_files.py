"""The reader of users' files."""

import gzip
import io
import json
import random
import tracemalloc
from itertools import chain, islice, repeat

import pytest
from google.protobuf.descriptor_pb2 import UninterpretedOption

from scalable.domain.errors import ValueUnencodable
from scalable.wire.files.messages import BadInput, ExpandsTooFar
from scalable.wire.files.reader import FileReader, ReadOptions
from scalable.wire.records.batch import Record
from scalable.wire.schemas.values import (
    build_decoder,
    build_encoder,
    build_formatter,
    describe_protobuf,
    parse_schema,
)
from tests.support.file_cases import CASES, PARCEL, generate_tables

DECIMAL = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
DECIMALS = json.dumps({"type": "record", "name": "R", "fields": [{"name": "value", "type": DECIMAL}]})


class Pipe:
    """Gives one chunk for each read."""

    def __init__(self, chunks):
        self.chunks = iter(chunks)

    def read(self, _size):
        return next(self.chunks, b"")


class SlowFile(io.BytesIO):
    def read1(self, _size):
        return self.read(1)


def read(stream, name, **options):
    reader = FileReader(stream, name, ReadOptions(**options))
    return [(message.record.key, message.record.value.decode()) for message in reader]


def read_case(case, stream):
    schema = case.schema and parse_schema(case.schema["type"], case.schema["schema"], {})
    messages = read(stream, case.name, schema=schema, **case.options)
    if not schema:
        return messages

    encode, decode = build_encoder(schema), build_formatter(schema, max_bytes=1_000)
    return [(key, decode(encode(Record(None, value.encode())))) for key, value in messages]


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.id)
def test_file_is_read_or_refused(case):
    if case.refusal is None:
        assert read_case(case, io.BytesIO(case.content)) == case.expected
        assert read_case(case, SlowFile(case.content)) == case.expected
        return

    with pytest.raises((BadInput, ValueUnencodable)) as refused:
        read_case(case, io.BytesIO(case.content))
    assert case.refusal.words in str(refused.value)
    if isinstance(refused.value, ValueUnencodable):  # The caller of the reader adds the line.
        return
    assert (refused.value.line, refused.value.remedy) == (case.refusal.line, case.refusal.remedy)


def test_generated_tables_are_read_exactly():
    for case in generate_tables(seed=1, count=500):
        assert read_case(case, io.BytesIO(case.content)) == case.expected, case.id


@pytest.mark.parametrize(
    ("name", "typed"),
    [("a", [b"a\n"]), ("a.jsonl", [b"1\n"]), ("a.csv", [b"a\n", b"1\r\n"]), ("a.csv", [b"a;b\n", b"1;2\n"])],
)
def test_typed_line_does_not_wait_for_the_next(name, typed):
    pipe = Pipe([*typed, b"later"])

    next(iter(FileReader(pipe, name, ReadOptions(is_live=True))))

    assert pipe.read(1) == b"later"


@pytest.mark.parametrize("cells", [["1", "1.250"], ["1.5", "12,50"]])
def test_unclear_numbers_are_refused_before_the_first_message(cells):
    options = ReadOptions(schema=parse_schema("AVRO", json.dumps(PARCEL), {}))
    content = "id;kg\n" + "".join(f"7;{cell}\n" for cell in cells)

    with pytest.raises(BadInput, match="Line 3 has the number"):
        next(iter(FileReader(io.BytesIO(content.encode()), "a.csv", options)))


def test_later_decimal_comma_stops_a_comma_table_before_its_unclear_number():
    options = ReadOptions(schema=parse_schema("AVRO", json.dumps(PARCEL), {}))

    with pytest.raises(BadInput, match="Line 3 has the number '12,50'"):
        next(iter(FileReader(io.BytesIO(b'id,kg\n7,1.250\n7,"12,50"\n'), "a.csv", options)))


def test_piped_comma_table_has_thousands_after_a_decimal_point():
    options = {"schema": parse_schema("JSON", json.dumps(PARCEL), {}), "is_live": True}

    messages = read(Pipe([b'id,kg\n7,1.250\n7,9.99\n7,"1,250"\n']), "a.csv", **options)

    assert [json.loads(value)["kg"] for _, value in messages] == [1.25, 9.99, 1250]


@pytest.mark.parametrize("schema_type", ["AVRO", "JSON"])
def test_text_of_an_unknown_logical_type_keeps_its_spaces(schema_type):
    definition = json.dumps({"type": "map", "values": {"type": "string", "logicalType": "varchar"}})

    messages = read(io.BytesIO(b"a\n x \n"), "a.csv", schema=parse_schema(schema_type, definition, {}))

    assert messages == [(None, '{"a":" x "}')]


def test_pipe_needs_the_proof_of_its_decimal_mark_first():
    options = {"schema": parse_schema("JSON", json.dumps(PARCEL), {}), "is_live": True}

    assert read(Pipe([b"id;kg\n7;0,5\n7;1.250\n"]), "a.csv", **options)[1][1] == '{"id":7,"kg":1250.0}'
    with pytest.raises(BadInput, match="could mean"):
        read(Pipe([b"id;kg\n7;1.250\n7;0,5\n"]), "a.csv", **options)


@pytest.mark.parametrize(
    ("schema_type", "definition", "stored"),
    [
        ("AVRO", '{"type": "map", "values": "double"}', '{"value":1250.5}'),
        ("JSON", '{"type": "map", "values": "double"}', '{"value":1250.5}'),
        ("AVRO", DECIMALS, '{"value":"1250.50"}'),
        ("JSON", DECIMALS, '{"value":"1250.50"}'),
        ("PROTOBUF_NATIVE", describe_protobuf(UninterpretedOption), '{"double_value":1250.5}'),
    ],
    ids=["Avro map", "JSON map", "Avro decimal", "JSON decimal", "Protobuf"],
)
def test_decimal_mark_applies_to_every_kind_of_number(schema_type, definition, stored):
    schema = parse_schema(schema_type, definition, {})
    content = f"{next(iter(json.loads(stored)))}\n1.250,50\n".encode()

    (message,) = FileReader(io.BytesIO(content), "a.csv", ReadOptions(schema=schema, delimiter=";"))

    decoded = build_formatter(schema, max_bytes=100)(build_encoder(schema)(message.record))
    assert json.loads(decoded).items() >= json.loads(stored).items()


def test_total_of_a_long_table_is_refused():
    content = "a;b\n" + "x;1.000,25\n" * 2_500 + "Yhteensä;2.500.625,00\n"

    with pytest.raises(BadInput, match="Line 2502 looks like a total"):
        read(io.BytesIO(content.encode()), "a.csv")


def test_first_row_without_a_header_does_not_wait():
    pipe = Pipe([b"1,2\r\n", b"later"])

    next(iter(FileReader(pipe, "a.csv", ReadOptions(is_live=True, columns="a,b"))))

    assert pipe.read(1) == b"later"


def test_rows_before_a_bad_byte_are_read():
    messages = iter(FileReader(io.BytesIO(b"a,b\n1,2\n\xff,3\n"), "a.csv", ReadOptions()))

    assert next(messages).line == 2
    with pytest.raises(BadInput, match="Line 3 is not valid UTF-8"):
        next(messages)


def test_array_items_survive_every_cut_of_the_window():
    generator = random.Random(2)
    samples = ["-12.5e+10", "true", "null", r'"\ud83d\ude00 ],"', '{"a":[1,{}]}', "123456789012345678901234"]
    items = [*generator.choices(samples, k=100_000), json.dumps("x" * 300_000)]
    content = "[\n" + ",\n".join(items) + "\n]"

    assert [value for _, value in read(io.BytesIO(content.encode()), "a.json")] == items
    with pytest.raises(BadInput, match=r"Line 100003 is not valid JSON: .* \(column 1\)"):
        read(io.BytesIO(content.encode()[:-1] + b"}"), "a.json")


@pytest.mark.parametrize(
    ("name", "start", "record"),
    [("a.json", b"[", b'{"a": "%s"},'), ("a.csv", b"a,b\n", b"1,%s\n"), ("a.jsonl", b"1\n", b'"%s"\n')],
)
def test_memory_does_not_grow_with_the_file(name, start, record):
    endless = Pipe(chain([start], repeat(record % (b"x" * 10_000))))
    reader = FileReader(endless, name, ReadOptions(max_record_bytes=100_000))

    tracemalloc.start()
    count = sum(1 for _ in islice(reader, 2_000))
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert (count, peak_bytes < 2_000_000) == (2_000, True)


@pytest.mark.parametrize(
    ("name", "start", "filler"),
    [
        ("a", b"x", b"x"),
        ("a.csv", b'a,b\n1,"', b"x\n"),
        ("a.csv", b'a,b\n"', b'\n","'),
        ("a.json", b'["', b"x"),
        ("a.json", b"[[\n", b"1,\n"),
        ("a.json", b'{"a": [\n', b"1,\n"),
        ("a.json", b" ", b" "),
    ],
)
def test_endless_record_is_refused(name, start, filler):
    with pytest.raises(BadInput, match="100,000 bytes"):
        read(Pipe(chain([start], repeat(filler * 1_000))), name, max_record_bytes=100_000)


def test_gzip_is_not_expanded_beyond_the_limit():
    bomb = Pipe(repeat(gzip.compress(b"x" * 10_000_000)))

    with pytest.raises(ExpandsTooFar):
        read(bomb, "a.gz", max_bytes=1_000_000)


def test_deep_nesting_is_refused():
    for name in ("a.json", "a.jsonl"):
        with pytest.raises(BadInput, match="nested too deeply"):
            read(io.BytesIO(b"[" * 1_000_000), name)


def test_reader_tells_the_format_and_the_key_fields():
    table = FileReader(io.BytesIO(b"a;b;\n1;2;\n"), "a.csv", ReadOptions())
    documents = FileReader(io.BytesIO(b'[{"a": {"b": 1, "c": []}, "d": null}]'), "a.json", ReadOptions())

    assert len([*table, *documents]) == 2
    assert (table.format, table.delimiter, table.key_fields) == ("csv", ";", ["a", "b"])
    assert (documents.format, documents.key_fields) == ("json", ["a.b", "d"])


@pytest.mark.parametrize(
    "options",
    [
        {"encoding": "hex"},
        {"encoding": "punycode"},
        {"delimiter": '"'},
        {"columns": "a,,b"},
        {"columns": "a,a"},
    ],
)
def test_impossible_option_is_refused(options):
    with pytest.raises(ValueError, match=next(iter(options))):
        ReadOptions(**options)


@pytest.mark.parametrize(
    "kind",
    ["int", "long", "double", "boolean", "string", ["null", "long"], ["null", "string"], ["double", "long"]],
)
def test_cells_follow_a_json_schema_as_they_follow_avro(kind):
    fields = [{"name": "a", "type": kind}, {"name": "b", "type": "string"}]
    definition = json.dumps({"type": "record", "name": "R", "fields": fields})

    def store(schema_type, cell):
        schema = parse_schema(schema_type, definition, {})
        options = ReadOptions(schema=schema, delimiter=";")
        try:
            (message,) = FileReader(io.BytesIO(f"a;b\n{cell};x\n".encode()), "a.csv", options)
            return repr(build_decoder(schema)(build_encoder(schema)(message.record)))
        except BadInput, ValueUnencodable:
            return "refused"

    for cell in ("3", "-3", "007", "9.5", "9,5", "1e3", "TRUE", "0", "", "null", "x", str(2**40)):
        assert store("JSON", cell) == store("AVRO", cell), cell

    if kind == "long":
        for schema_type in ("JSON", "AVRO"):
            assert store(schema_type, "3.0") == store(schema_type, "3") != "refused"
            for cell in ("1.000", "-25.000", "1.23457E+15", "9007199254740993.0"):
                assert store(schema_type, cell) == "refused", cell
