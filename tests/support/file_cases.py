"""Files as users save them, with what each must give. The reader, the CLI and the upload all run them."""

import bz2
import csv
import gzip
import io
import json
import lzma
import random
import tarfile
import zipfile
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Refusal:
    line: int | None
    words: str
    remedy: str | None = None


@dataclass(frozen=True)
class FileCase:
    """`expected` has each message's key and value. A refused file has a `refusal` instead."""

    id: str
    name: str
    content: bytes
    options: dict[str, str] = field(default_factory=dict)
    expected: list[tuple[str | None, str]] | None = None
    refusal: Refusal | None = None
    schema: dict[str, str] | None = None


def compact(value):
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def read(case_id, name, content, expected, *, schema=None, **options):
    data = content.encode() if isinstance(content, str) else content
    return FileCase(case_id, name, data, options, expected=expected, schema=schema)


def refused(case_id, name, content, line, words, remedy=None, *, schema=None, **options):
    data = content.encode() if isinstance(content, str) else content
    return FileCase(case_id, name, data, options, refusal=Refusal(line, words, remedy), schema=schema)


def as_objects(rows):
    return [(None, compact({"a": a, "b": b})) for a, b in rows]


def zipped(member):
    archive = io.BytesIO()
    with zipfile.ZipFile(archive, "w") as file:
        file.writestr(member, CLEAN)
    return archive.getvalue()


def tarred():
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz") as file:
        file.addfile(tarfile.TarInfo("orders.csv"))
    return archive.getvalue()


CLEAN = 'customer,item\nZoë,"desk, oak"\nc2,lamp\n'
SEMICOLONS = "customer;item\r\nZoë;desk, oak\r\nc2;lamp\r\n"
ORDERS = [("Zoë", '{"customer":"Zoë","item":"desk, oak"}'), ("c2", '{"customer":"c2","item":"lamp"}')]
ORDER_LINES = "".join(f"{value}\n" for _, value in ORDERS)

SAME_ORDERS = {
    "clean": ("a.csv", CLEAN),
    "byte order mark": ("A.CSV", "\ufeff" + CLEAN),
    "semicolons": ("a.csv", SEMICOLONS),
    "tabs": ("a.csv", SEMICOLONS.replace(";", "\t")),
    "tsv": ("a.tsv", SEMICOLONS.replace(";", "\t")),
    "vertical bars": ("a.csv", SEMICOLONS.replace(";", "|")),
    "stated delimiter": ("a.csv", "sep=;\r\n" + SEMICOLONS),
    "all quoted": ("a.csv", '"customer";"item"\n"Zoë";"desk, oak"\n"c2";"lamp"'),
    "CR line ends": ("a.csv", CLEAN.replace("\n", "\r")),
    "doubled CR": ("a.csv", CLEAN.replace("\n", "\r\r\n")),
    "spaces after commas": ("a.csv", 'customer, item\nZoë, "desk, oak"\nc2, lamp\n'),
    "spaces around names": ("a.csv", CLEAN.replace("customer,item", " customer ,item\xa0")),
    "empty rows": ("a.csv", "\n,\n" + CLEAN + ',\n"",""\n \n\n'),
    "empty columns": ("a.csv", CLEAN.replace("\n", ",,\n") + ",,,\n"),
    "empty first column": ("a.csv", ';customer;item\n;Zoë;"desk, oak"\n;c2;lamp\n'),
    "comma after each row": ("a.csv", 'customer,item\nZoë,"desk, oak",\nc2,lamp,\n'),
    "gzip table": ("a.csv.gz", gzip.compress(SEMICOLONS.encode())),
    "gzip without its suffix": ("a.csv", gzip.compress(CLEAN.encode())),
    "JSON Lines": ("a.jsonl", ORDER_LINES.replace("\n", "\r\n\r\n")),
    "JSON Lines with CR": ("a.ndjson", ORDER_LINES.replace("\n", "\r")),
    "JSON Lines as json": ("a.json", ORDER_LINES),
    "joined gzip files": ("a.jsonl.gz", b"".join(gzip.compress(f"{text}\n".encode()) for _, text in ORDERS)),
    "array": ("a.json", f"[{ORDERS[0][1]},{ORDERS[1][1]}]"),
    "indented array": (
        "a.json",
        "\ufeff" + json.dumps([json.loads(text) for _, text in ORDERS], indent=2, ensure_ascii=False),
    ),
}

LABELS = {"key": "ada", "value": "3 apples", "properties": {"shop": "north"}, "eventTimeMs": 0}
EXPORT = json.dumps({**LABELS, "deliverAtMs": 0}) + "\n"
CONSUMED = json.dumps({"topic": "a/b/c", **LABELS, "segmentId": 0, "offset": 4, "schemaVersion": None}) + "\n"
CSV_EXPORT = '\ufeff"segmentId","offset","storedAt","key","value","encoding","properties"\r\n'
COPIED = [("ada", "3 apples")]

STOCK_FIELDS = {"id": "string", "qty": "long", "price": "double", "sold": "boolean", "left": ["null", "int"]}
STOCK_SCHEMA = {
    "type": "JSON",
    "schema": json.dumps(
        {
            "type": "record",
            "name": "Stock",
            "fields": [{"name": name, "type": kind} for name, kind in STOCK_FIELDS.items()],
        }
    ),
}

PARCEL = {
    "type": "record",
    "name": "Parcel",
    "fields": [
        {"name": "id", "type": "long"},
        {"name": "kg", "type": ["null", "double"], "default": None},
        {"name": "sent", "type": ["null", {"type": "int", "logicalType": "date"}], "default": None},
    ],
}


def list_parcel_cases(schema_type):
    """A JSON schema and Avro must treat these alike. `expected` has the decoded values."""
    schema = {"type": schema_type, "schema": json.dumps(PARCEL)}

    def weights(case_id, content, *kgs, **options):
        expected = [(None, compact({"id": 7, "kg": kg, "sent": None})) for kg in kgs]
        return read(f"{schema_type} {case_id}", "a.csv", content, expected, schema=schema, **options)

    def table(*kgs, delimiter=";", number="7"):
        rows = [("id", "kg", "sent"), *((number, kg, "") for kg in kgs)]
        return "".join(delimiter.join(row) + "\n" for row in rows)

    def wrong(case_id, *arguments, **options):
        return refused(f"{schema_type} {case_id}", "a.csv", *arguments, schema=schema, **options)

    return [
        weights("decimal commas", table("1.250", "12,50", "-1.234,5"), 1250.0, 12.5, -1234.5),
        weights("decimal points", table("1.250", "1,250", "0.125"), 1.25, 1250.0, 0.125),
        weights("late proof", gzip.compress(table(*["1.250"] * 40, "0,5").encode()), *[1250.0] * 40, 0.5),
        weights("chosen comma", table("1.250", "980"), 1250.0, 980.0, decimal_mark=","),
        weights("chosen point", table("1.250", number="7.000"), 1.25, decimal_mark="."),
        weights("comma table", table("1.250", "980", delimiter=","), 1.25, 980.0),
        weights("thousands commas", table('"1,250"', "9.99", delimiter=","), 1250.0, 9.99),
        weights("quoted commas", table('"1,250"', delimiter=","), 1.25, decimal_mark=","),
        weights("other groups", table("1\u202f234,5", "1'234", "\u22122"), 1234.5, 1234.0, -2.0),
        weights(
            "typed numbers",
            table(".25", "-.5", "+1.5", "5.", " ", number=" +007"),
            0.25,
            -0.5,
            1.5,
            5.0,
            None,
        ),
        weights("no header", "7;12,50;\n7;3;\n", 12.5, 3.0, columns="id, kg, sent"),
        weights("replaced header", "No.;Weight;Day\n7;2;\n", 2.0, columns="id,kg,sent", header=True),
        read(
            f"{schema_type} date",
            "a.csv",
            "id,kg,sent\n7,, 2026-03-14\n",
            [(None, '{"id":7,"kg":null,"sent":"2026-03-14"}')],
            schema=schema,
        ),
        wrong("ambiguous point", table("980", "1.250"), 3, "could mean 1.25 or 1250", "decimal_mark"),
        wrong("ambiguous comma", table("1,250", delimiter="\t"), 2, "could mean", "decimal_mark"),
        wrong("ambiguous column", "id\n1.000\n", 2, "could mean 1 or 1000", "decimal_mark"),
        wrong(
            "ambiguous integer", table("1", delimiter=",", number="1.000"), 2, "could mean", "decimal_mark"
        ),
        wrong("ambiguous quoted comma", table('"1,250"', delimiter=","), 2, "could mean", "decimal_mark"),
        wrong("comma in a comma table", table('"12,50"', delimiter=","), 2, "decimal point", "decimal_mark"),
        wrong("two marks", table("1.5", "1.250", "12,50"), 4, "same decimal mark"),
        wrong("other mark", table("1.5"), 2, "decimal comma", "decimal_mark", decimal_mark=","),
        wrong("unknown column", "id,Kg\n7,2\n", 1, "'Kg' is not in the schema", "columns"),
        *(
            wrong(f"date {cell}", f"id,sent\n7,{cell}\n", 2, "a date, such as 2026-03-14")
            for cell in ("46095", "20260314", "soon")
        ),
    ]


HEADLESS = {
    "figures": "1001,2026-03-01,ada,19.99\n1002,2026-03-02,bob,20.99\n",
    "one row": "1001,ada\n",
    "one column": "17\n18\n",
    "equal cells": "1,1,\n2,3,x\n",
    "missing value": "NULL,5\n3,6\n",
    "word among figures": "1,2026-03-01,open\n2,2026-03-02,5\n",
    "addresses": "ada,ada@example.com\nbob,bob@example.org\n",
    "timestamps": "ada,2026-03-01T10:00:00Z\nbob,2026-03-02T10:00:00Z\n",
    "codes": "ORD-9,lamp\nORD-10,desk\n",
    "month names": "14-Mar-2026,ada\n2-Apr-2026,bob\n",
    "amounts": "lamp,CHF 12.50\ndesk,CHF 1'200\n",
    "decimal commas": "lamp;12,50\ndesk;3,00\n",
    "years": "country,2025,2026\nDE,1,2\n",
}
JOINED = {
    "byte order marks": f"\ufeff{CLEAN}\ufeff{CLEAN}",
    "marks and quotes": CLEAN + '\ufeff"customer","item"\n',
    "other order and case": CLEAN + "Item, Customer\n",
    "one column of numbers": "id\n1\n2\nid\n",
    "one column": "\ufeffitem\nlamp\nitem\n\ufeffitem\n",
}

CASES = [
    *list_parcel_cases("JSON"),
    *list_parcel_cases("AVRO"),
    *(
        refused(f"no header, {form}", "a.csv", text, 1, "like data", "columns")
        for form, text in HEADLESS.items()
    ),
    *(refused(f"joined, {form}", "a.csv", text, 4, "repeats the header") for form, text in JOINED.items()),
    read("named columns", "a.csv", "\ufeff1,2\n\ufeff3,4\n", as_objects(["12", "34"]), columns="a,b"),
    read("header of years", "a.csv", "2025,2026\n1,2\n", [(None, '{"2025":"1","2026":"2"}')], header=True),
    read("years beside a name", "a.csv", "a,1,2\n3,4,5\n", [(None, '{"a":"3","1":"4","2":"5"}')]),
    refused("too few names", "a.csv", "1,2,3\n", 1, "column names is 2", columns="a,b"),
    refused(
        "names that fit decimal commas", "a.csv", "x;12,50;3\n", 1, "could be", "delimiter", columns="a,b"
    ),
    read("header with digits", "a.csv", "icd10\nJ45\n", [(None, '{"icd10":"J45"}')]),
    refused("total with a currency", "a.csv", "a;b\nx;1,50 €\ny;2 €\nSumme;3,50 €\n", 4, "a total"),
    refused("names and a header", "a.csv", "A,B\n1,2\n", 1, "as a header does", "header", columns="a,b"),
    refused("one column of decimal commas", "a.csv", "Betrag\n1,50\n", 1, "decimal mark", "delimiter"),
    refused("total with thousands", "a.csv", "a;b\nx;1.001,50\ny;2.002\nSumme;3.003,50\n", 4, "a total"),
    refused("total of another label", "a.csv", "a;b;c\nx;u;1,50\ny;v;5\nYhteensä;;6,50\n", 4, "a total"),
    refused("total in the second column", "a.csv", "a,b,c\n1,x,1.5\n2,y,2\n,Total,3.5\n", 4, "a total"),
    refused("total without a label", "a.csv", "a,b,c\nx,1,u\ny,2,v\nz,4,w\n,7,\n", 5, "a total"),
    *(read(form, *file, ORDERS, key_field="customer") for form, file in SAME_ORDERS.items()),
    *(
        read(encoding, "a.csv", SEMICOLONS.encode(encoding), ORDERS, key_field="customer", encoding=encoding)
        for encoding in ("cp1252", "utf-16")
    ),
    read(
        "typed tab",
        "a.txt",
        "a\tb,c\n1\t2,3\n",
        [(None, '{"a":"1","b,c":"2,3"}')],
        format="csv",
        delimiter=r"\t",
    ),
    read("comma in a name", "a.csv", "a;b, net\n1;2\n", [(None, '{"a":"1","b, net":"2"}')]),
    read("semicolon in a quoted name", "a.csv", 'a,"b;c"\n1,"2;3"\n', [(None, '{"a":"1","b;c":"2;3"}')]),
    read("own spaces of a cell", "a.csv", "a,b\n1, 2 \n", [(None, '{"a":"1","b":" 2 "}')]),
    read("index without a name", "a.csv", ",a\n0,x\n", [(None, '{"":"0","a":"x"}')]),
    read("one column", "a.csv", 'a\n"x;y"\n"1,2"\n', [(None, '{"a":"x;y"}'), (None, '{"a":"1,2"}')]),
    read("one column by choice", "a.csv", "a\nx;y\n", [(None, '{"a":"x;y"}')], delimiter=","),
    read(
        "exact number as key",
        "a.jsonl",
        '{"a": {"b": 1.50}}',
        [("1.50", '{"a": {"b": 1.50}}')],
        key_field="a.b",
    ),
    read("one document", "a.json", '{\n "a": 1\n}\n', [(None, '{\n "a": 1\n}')]),
    read("arrays as lines", "a.json", "[1, 2]\n[3]\n", [(None, "[1, 2]"), (None, "[3]")]),
    read("plain lines", "a.txt", "[INFO] a,b\r\nc\n", [(None, "[INFO] a,b"), (None, "c")]),
    read("gzip lines", "a.log.gz", gzip.compress(b"a\nb\n"), [(None, "a"), (None, "b")]),
    read("UTF-16 lines", "a.txt", "é\r\n".encode("utf-16"), [(None, "é")], encoding="utf-16"),
    read(
        "cells of a JSON schema",
        "a.csv",
        "id,qty,price,sold,left\n007,3,9.5,TRUE,\n",
        [("3", '{"id":"007","qty":3,"price":9.5,"sold":true,"left":null}')],
        schema=STOCK_SCHEMA,
        key_field="qty",
    ),
    *(read(f"export as {name}", name, EXPORT, COPIED) for name in ("a.jsonl", "a.json", "a.csv", "a")),
    read("export in an array", "a.json", f"[\n{EXPORT}]", COPIED),
    read("output of consume", "a.jsonl", CONSUMED, COPIED),
    read("export as plain lines", "a.jsonl", EXPORT, [(None, EXPORT.strip())], format="lines"),
    refused("export as values", "a.jsonl", EXPORT, None, "exported messages", "format", format="jsonl"),
    refused("export with a key field", "a.jsonl", EXPORT, None, "own keys", "format", key_field="key"),
    refused(
        "delay in seconds", "a", '{"value":"a","deliverAtMs":1800000000}', 1, "seconds", format="messages"
    ),
    refused("CSV export", "a.csv", CSV_EXPORT, None, "messages import"),
    refused("CSV export saved again", "a", CSV_EXPORT.replace('"', "").replace(",", ";"), None, "CSV export"),
    refused("CSV export imported", "a.csv", CSV_EXPORT, None, "as JSON Lines", format="messages"),
    refused(
        "two delimiters", "a.csv", "item;price, EUR\nlamp;9,50\n", 1, "commas or by semicolons", "delimiter"
    ),
    refused("title", "a.csv", "Orders\n" + CLEAN, 1, "title"),
    refused(
        "two titles",
        "a.csv",
        "Orders\nMarch\n\n" + SEMICOLONS.replace(",", ""),
        1,
        "line 4 has 2",
        "delimiter",
    ),
    refused("padded titles", "a.csv", "Orders,\nMarch,\n,\n" + CLEAN, 4, "title"),
    refused("title with a comma", "a.csv", "Orders, March\n" + SEMICOLONS, 2, "title"),
    refused("total", "a.csv", "a,b,c\nx,lamp,1\ny,desk,2\nTotal,,3\n,,\n", 4, "looks like a total"),
    refused("total in each column", "a.csv", "a;b\nx;1,5\ny;2\nSumme:;3,5\n", 4, "looks like a total"),
    refused("units", "a.csv", "a,b,c\n,-,kg\nx,1,2.5\ny,2,3\n", 2, "looks like units"),
    *(
        read(case_id, "a.csv", "a,b\n" + "".join(f"{a},{b}\n" for a, b in rows), as_objects(rows))
        for case_id, rows in {
            "customer named Total": [("x", "1"), ("y", "2"), ("Total", "7")],
            "sum by coincidence": [("w", "10"), ("x", "20"), ("y", "30"), ("z", "60")],
            "sum of zeros": [("w", "0.00"), ("x", "9.99"), ("y", "0.00"), ("z", "9.99")],
            "sum with a refund": [("w", "9.99"), ("x", "5"), ("y", "-5"), ("z", "9.99")],
            "total among the rows": [("x", "1"), ("Total", "1"), ("y", "2"), ("Total", "3")],
            "word in the first row": [("x", "unknown"), ("y", "1"), ("z", "2")],
            "missing values in the first row": [("NA", "NA"), ("1", "2"), ("3", "4")],
        }.items()
    ),
    refused("repeated name", "a.csv", "a,b,a\n1,2,3\n", 1, "repeats the column name 'a'"),
    refused("repeated header", "a.csv", CLEAN + CLEAN, 4, "repeats the header"),
    refused("stray comma", "a.csv", "a,b\n1,\n1,5,\n", 3, "has 3 fields"),
    refused("short row", "a.csv", 'a,b\n1,"x\ny"\n2\n', 4, "has 1 fields"),
    refused("open quote", "a.csv", 'a,b\n1,2\n3,"x\n4,5\n', 3, "quote is not closed"),
    refused("unknown column", "a.csv", CLEAN, 1, "columns are customer, item", "key_field", key_field="id"),
    refused("Windows-1252", "a.csv", CLEAN.encode("cp1252"), 2, "not valid UTF-8", "encoding"),
    refused("Windows-1252 array", "a.json", '[1,\n"é"]'.encode("cp1252"), 2, "not valid UTF-8", "encoding"),
    refused("UTF-16 mark", "a.txt", "a\nb\n".encode("utf-16"), None, "UTF-16", "encoding"),
    refused(
        "UTF-16 as latin-1", "a.txt", "a\n".encode("utf-16"), None, "UTF-16", "encoding", encoding="latin-1"
    ),
    refused("UTF-16 without a mark", "a.csv", "a\n1\n".encode("utf-16-le"), 1, "UTF-16", "encoding"),
    refused("NaN", "a.jsonl", '{"a": 1}\n{"a": NaN}\n', 2, "NaN"),
    refused("Infinity in an array", "a.json", "[1, -Infinity]", 2, "Infinity"),
    refused("cut array", "a.json", '[\n{"a": 1},\n{"a"', 3, "not valid JSON"),
    refused(
        "half a character as key", "a.jsonl", r'{"a": "\ud800"}', 1, "surrogate", "key_field", key_field="a"
    ),
    refused("JSON as a table", "a.csv", '{"a":1}\n{"a":2}\n', 1, "JSON document", "format"),
    refused("JSON as lines", "a.txt", '[\n  {"a": 1}\n]\n', 1, "JSON document", "format"),
    refused("array as JSON Lines", "a.jsonl", '[\n  {"a": 1}\n]\n', 1, "JSON document", "format"),
    refused("cut gzip", "a.csv.gz", gzip.compress(CLEAN.encode())[:-4], None, "end is missing"),
    refused("workbook", "a.xlsx", zipped("xl/workbook.xml"), None, "Excel workbook"),
    refused("old workbook", "a.xls", b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1\n", None, "Excel workbook"),
    refused("zip", "a.zip", zipped("a.csv"), None, "ZIP archive"),
    refused("tar", "a.tar.gz", tarred(), None, "tar archive"),
    refused("bzip2", "a.csv.bz2", bz2.compress(CLEAN.encode()), None, "bzip2"),
    refused("xz", "a.csv.xz", lzma.compress(CLEAN.encode()), None, "xz"),
]

CELL_PARTS = ["a", "Zoë", "007", "1,5", "x;y", "a|b", "\t", '"', "\n", "\r\n", " ", "北京", "=1", "\\"]


def generate_tables(seed, count):
    """Return random tables, each saved in a random one of the ways in which spreadsheets do."""
    generator = random.Random(seed)
    return [_generate_table(f"table {seed}-{number}", generator) for number in range(count)]


def _generate_table(case_id, generator):
    names = ["id", *generator.sample(["item", "größe", "unit price", "a.b", "n"], generator.randint(1, 4))]
    rows = [
        [
            f"k{number}",
            *("".join(generator.choices(CELL_PARTS, k=generator.randint(0, 3))) for _ in names[1:]),
        ]
        for number in range(generator.randint(1, 40))
    ]
    expected = [(row[0], compact(dict(zip(names, row, strict=True)))) for row in rows]

    padding = [""] * generator.choice([0, 0, 2])
    empty_rows = [[""] * len(names)] * generator.choice([0, 0, 3])
    file = io.StringIO(newline="")
    writer = csv.writer(
        file,
        delimiter=generator.choice(",;\t"),
        lineterminator=generator.choice(["\n", "\r\n", "\r"]),
        quoting=generator.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]),
    )
    writer.writerows(row + padding for row in [names, *rows, *empty_rows])

    encoding = generator.choice(["utf-8", "utf-8-sig", "utf-16"])
    options = {"encoding": encoding} if encoding == "utf-16" else {}
    name, content = "a.csv", file.getvalue().encode(encoding)
    if generator.random() < 0.2:
        name, content = "a.csv.gz", gzip.compress(content)
    return read(case_id, name, content, expected, key_field="id", **options)
