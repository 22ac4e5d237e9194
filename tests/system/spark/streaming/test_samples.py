"""Parsing and validation of load samples in Spark SQL."""

import json
from typing import Any

import pytest
from pyspark.sql import SparkSession

from spark.streaming.rates import shard_rows
from spark.streaming.samples import parse_messages
from spark.streaming.shard import UNKNOWN_NODE_US, RowKind

pytestmark = pytest.mark.spark

GOOD: dict[str, Any] = {
    "topic": "topic://public/default/flights",
    "incarnation": 7,
    "segmentId": 0,
    "intervalMs": 990,
    "everyMs": 1000,
    "windowMs": 5000,
    "msgIn": 32,
    "bytesIn": 3200,
    "msgOut": 0,
    "bytesOut": 2**40,
    "parts": [1] * 32,
}
BROKEN_SAMPLES: list[dict[str, Any]] = [
    {"intervalMs": 0},
    {"intervalMs": 3_600_001},
    {"windowMs": -1},
    {"msgIn": -1},
    {"nodeUs": -1},
    {"bytesOut": 1.5},
    {"segmentId": None},
    {"topic": None},
    {"topic": "flights"},
    {"topic": "topic://public/default"},
    {"topic": "topic://public/default/flights/more"},
    {"topic": "topic://public//flights"},
    {"incarnation": "seven"},
    {"intervalMs": 9_001},  # Would start before the Unix epoch.
    {"everyMs": None},
    {"everyMs": 0},
    {"everyMs": 3_600_001},
    {"msgIn": 2**53 + 1},
    {"parts": [2**53 + 1] + [0] * 31},
    {"parts": [0] * 31},
    {"parts": [-1] * 32},
    {"parts": None},
    {"parts": [None] + [0] * 31},
    {"topic": "topic://public/default/\0"},
    {"topic": "topic://public/default/" + "x" * 256},
    {"hashStart": 9, "hashEnd": 8},
    {"hashStart": 0, "hashEnd": 65_536},
    {"parts": 7},
    {"hotKeys": {"seen": -1, "error": 0, "counts": {}}},
    {"hotKeys": {"seen": 1, "error": 0, "counts": {"k": -1}}},
    {"hotKeys": {"seen": 1, "error": 0, "counts": {"k": 2**53 + 1}}},
    {"hotKeys": {"seen": 2**53 + 1, "error": 0, "counts": {}}},
    {"hotKeys": {"seen": 1, "error": 0}},
    {"hotKeys": {"seen": 1, "error": 0, "counts": {str(number): 1 for number in range(65)}}},
]
MALFORMED = [
    b"",
    b"no json",
    b'{"node": "n", "sequence": 1, "atMs": 1, "complete": true, "samples": []}',
    b"[]",
    b"\xff\xfe",
    b'{"node": "n", "sequence": -1, "atMs": 1, "complete": true, "everyMs": 1, "samples": []}',
    b'{"node": "n", "sequence": 1, "complete": true, "everyMs": 1, "samples": []}',
    b'{"node": "n", "sequence": 1, "atMs": 1, "everyMs": 1, "samples": []}',
    b'{"node": "n", "sequence": 1, "atMs": 253402300799001, "complete": true, "everyMs": 1, "samples": []}',
    b'{"sequence": 1, "atMs": 1, "complete": true, "everyMs": 1, "samples": []}',
]


def message(*samples: dict[str, Any]) -> bytes:
    head = {"node": "n", "sequence": 3, "atMs": 9000, "everyMs": 500, "complete": True}
    return json.dumps({**head, "samples": samples}).encode()


@pytest.mark.nightly
def test_invalid_input_affects_nothing_else(session: SparkSession) -> None:
    """Both shards get each header. A sample, or a count for a malformed input, goes to one of them."""
    headers = [RowKind.HEADER] * 2
    keys = {"seen": 9, "error": 1, "counts": {"a": 5, "ß": 2}}
    cases = [
        (message(), headers),
        (
            message({**GOOD, "hotKeys": keys, "hashStart": 0, "hashEnd": 65_535, "nodeUs": 7}),
            [*headers, RowKind.SAMPLE],
        ),
        *(
            (message(GOOD | broken, GOOD), [*headers, RowKind.SAMPLE, RowKind.MALFORMED])
            for broken in BROKEN_SAMPLES
        ),
        *((value, [RowKind.MALFORMED]) for value in [*MALFORMED, None]),
    ]
    records = session.createDataFrame(
        [(0, offset, value) for offset, (value, _) in enumerate(cases)],
        "segment_id bigint, offset bigint, value binary",
    )
    rows = shard_rows(parse_messages(records), 2).collect()
    for offset, (value, kinds) in enumerate(cases):
        assert sorted(row["kind"] for row in rows if row["message"] == offset) == kinds, value
    assert {row["shard"] for row in rows if row["message"] == 0} == {0, 1}
    samples = [row for row in rows if row["kind"] == RowKind.SAMPLE]
    assert {(row["message"] == 1, row["nodeUs"]) for row in samples} == {(True, 7), (False, UNKNOWN_NODE_US)}
