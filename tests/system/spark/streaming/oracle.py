"""Random load samples and a simple reference implementation of the load report.

All times are multiples of 100 ms, so the reference can spread each sample over fixed slots and sum them.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Sequence
from random import Random
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
from numpy.typing import NDArray

from scalable.domain.load import SegmentRates
from spark.streaming.rates import SAMPLE_NUMBERS
from spark.streaming.rollups import summarize, to_reports
from spark.streaming.shard import UNKNOWN_NODE_US, RowKind

SLOT_MS = 100
EVERY_MS = 1_000
MINUTE_MS = 60_000
PARTS = 32
IDLE: dict[str, Any] = {"msgIn": 0, "bytesIn": 0, "parts": [0] * PARTS}
AXES = ("msgIn", "bytesIn", "msgOut", "bytesOut")

_KEYS = pa.struct({"seen": pa.int64(), "error": pa.int64(), "counts": pa.map_(pa.string(), pa.int64())})
_SAMPLE = pa.struct(
    {
        **dict.fromkeys(("atMs", "intervalMs", *AXES), pa.int64()),
        "parts": pa.list_(pa.int64()),
        "hotKeys": _KEYS,
    }
)

Message = dict[str, Any]
Ref = tuple[int, int]


def make_messages(
    random: Random,
    *,
    refs: Sequence[tuple[str, int, int]],
    start_ms: int,
    seconds: int,
    nodes: Sequence[str] = ("node-a", "node-b", "node-c"),
    window_ms: int = 5_000,
) -> list[Message]:
    """Generate about one message per node and second, sorted by time.

    Segments switch between busy and idle. A segment that becomes idle gets one all-zero sample. Each
    sample starts where the node's previous message ended, so no sample is late.
    """
    messages = []
    for node in nodes:
        busy: set[int] = set()
        at_ms = start_ms
        for sequence in range(seconds):
            interval_ms = EVERY_MS + random.choice([-SLOT_MS, 0, 0, SLOT_MS])
            at_ms += interval_ms
            active = {number for number in range(len(refs)) if random.random() < 0.8}
            samples = [
                _sample(random, refs[number], interval_ms, window_ms, busy=number in active)
                | {"createdAtMs": start_ms}
                for number in sorted(active | busy)
            ]
            busy = active
            messages.append(
                {
                    "node": node,
                    "sequence": sequence,
                    "atMs": at_ms,
                    "everyMs": EVERY_MS,
                    "complete": True,
                    "samples": samples,
                }
            )
    return sorted(messages, key=lambda message: (message["atMs"], message["node"]))


def with_repeats(random: Random, messages: Sequence[Message]) -> list[Message]:
    """Duplicate a fifth of the messages at later positions."""
    repeated = list(messages)
    for message in random.sample(list(messages), len(messages) // 5):
        repeated.insert(random.randint(repeated.index(message) + 1, len(repeated)), message)
    return repeated


def make_message(at_ms: int, sequence: int, *samples: dict[str, Any], **fields: Any) -> Message:
    """Build a message. Each of `samples` overrides fields of a default sample, and `fields` the header's."""
    names = {"topic": "topic://public/default/flights", "incarnation": 7, "segmentId": 0}
    counts = {"msgIn": 10, "bytesIn": 100, "msgOut": 0, "bytesOut": 0, "parts": [10] + [0] * 31}
    default = {**names, "intervalMs": EVERY_MS, "everyMs": EVERY_MS, "windowMs": 5_000, **counts}
    header = {"node": "n", "sequence": sequence, "atMs": at_ms, "everyMs": EVERY_MS, "complete": True}
    return {**header, **fields, "samples": [default | sample for sample in samples]}


def shard_rows(messages: Iterable[Message]) -> pd.DataFrame:
    """Build the input of a single shard without Spark."""
    return pd.DataFrame(
        {
            "kind": (RowKind.SAMPLE if sample else RowKind.HEADER).value,
            "message": offset,
            "heartbeatMs": message["everyMs"],
            "topic": sample.get("topic"),
            **{name: message[name] for name in ("node", "sequence", "atMs", "complete")},
            **{name: sample.get(name, 0) for name in SAMPLE_NUMBERS},
            "nodeUs": sample.get("nodeUs", UNKNOWN_NODE_US),
        }
        for offset, message in enumerate(messages)
        for sample in [{}, *message["samples"]]
    )


def minute_windows(messages: Iterable[Message]) -> pa.RecordBatch:
    """Build the windows of the minutes query without Spark."""
    windows = defaultdict(list)
    for message in _distinct(messages):
        for sample in message["samples"]:
            start_ms = message["atMs"] - sample["intervalMs"]
            born_ms = min(start_ms, sample.get("createdAtMs", start_ms))
            for minute_ms in range(start_ms - start_ms % MINUTE_MS, message["atMs"], MINUTE_MS):
                key = sample["topic"], sample["incarnation"], sample["segmentId"], minute_ms
                windows[key].append({**sample, "atMs": message["atMs"], "bornMs": born_ms})
    rows = [
        {
            **dict(zip(("topic", "incarnation", "segment_id", "minute_ms"), key, strict=True)),
            **dict.fromkeys(("hash_start", "hash_end", "active_segments")),
            "born_ms": min(sample["bornMs"] for sample in samples),
            "every_ms": min(sample["everyMs"] for sample in samples),
        }
        for key, samples in windows.items()
    ]
    return pa.RecordBatch.from_pylist(rows).append_column(
        "samples", pa.array(windows.values(), pa.list_(_SAMPLE))
    )


def rollups(messages: Iterable[Message]) -> list[dict[str, Any]]:
    """Return the rollups that the job posts for the messages."""
    return to_reports(summarize(minute_windows(messages)))


def encoded(messages: Iterable[Message]) -> list[bytes]:
    return [json.dumps(message).encode() for message in messages]


def expected_watermark(messages: Iterable[Message]) -> int:
    """Return the latest time that every node has reached."""
    newest: dict[str, int] = {}
    for message in messages:
        newest[message["node"]] = max(newest.get(message["node"], 0), message["atMs"])
    return min(newest.values())


class Oracle:
    """The load of one segment in 100 ms slots."""

    def __init__(self, messages: Sequence[Message], ref: Ref) -> None:
        samples = [
            (message["atMs"], sample)
            for message in _distinct(messages)
            for sample in message["samples"]
            if (sample["incarnation"], sample["segmentId"]) == ref
        ]
        self.start_ms: int = (
            min(at_ms - sample["intervalMs"] for at_ms, sample in samples) // MINUTE_MS * MINUTE_MS
        )
        self.born_ms: int = min(at_ms - sample["intervalMs"] for at_ms, sample in samples)
        self.created_ms: int = samples[0][1]["createdAtMs"]
        self.window_ms = samples[-1][1]["windowMs"]
        slots = (max(at_ms for at_ms, _ in samples) - self.start_ms) // SLOT_MS + MINUTE_MS // SLOT_MS
        self.counts = np.zeros((slots, len(AXES)))
        self.parts = np.zeros((slots, PARTS))
        for at_ms, sample in samples:
            self._spread(at_ms, sample)

    def rates(self, watermark_ms: int) -> SegmentRates:
        """Rates over the window that ends at the watermark."""
        start_ms = max(watermark_ms - self.window_ms, self.born_ms)
        span = self.counts[self._slot(start_ms) : self._slot(watermark_ms)]
        return SegmentRates(*(span.sum(axis=0) * 1000 / (watermark_ms - start_ms)).tolist())

    def rollup(self, minute_ms: int) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
        """Return a finished minute's mean and peak rate per part."""
        start_ms, end_ms = max(minute_ms, self.created_ms), minute_ms + MINUTE_MS
        inside = slice(self._slot(start_ms), self._slot(end_ms))
        slots = np.zeros((MINUTE_MS // SLOT_MS, PARTS))
        offset = (start_ms - minute_ms) // SLOT_MS
        slots[offset : offset + inside.stop - inside.start] = self.parts[inside]
        mean = slots.sum(axis=0) * 1000 / (end_ms - start_ms)
        seconds = slots.reshape(60, 10, PARTS).sum(axis=1)
        return mean, np.maximum(seconds.max(axis=0), mean)

    def _slot(self, time_ms: int) -> int:
        return (time_ms - self.start_ms) // SLOT_MS

    def _spread(self, at_ms: int, sample: dict[str, Any]) -> None:
        slots = sample["intervalMs"] // SLOT_MS
        span = slice(self._slot(at_ms) - slots, self._slot(at_ms))
        self.counts[span] += np.array([sample[axis] for axis in AXES]) / slots
        self.parts[span] += np.array(sample["parts"]) / slots


def _distinct(messages: Iterable[Message]) -> list[Message]:
    return list({(message["node"], message["sequence"]): message for message in messages}.values())


def _sample(
    random: Random, ref: tuple[str, int, int], interval_ms: int, window_ms: int, *, busy: bool
) -> dict[str, Any]:
    parts = [random.randint(0, 20) if busy else 0 for _ in range(PARTS)]
    return {
        "topic": ref[0],
        "incarnation": ref[1],
        "segmentId": ref[2],
        "intervalMs": interval_ms,
        "everyMs": EVERY_MS,
        "windowMs": window_ms,
        "msgIn": sum(parts),
        "bytesIn": sum(parts) * 100,
        "msgOut": random.randint(0, 500) if busy else 0,
        "bytesOut": random.randint(0, 50_000) if busy else 0,
        "parts": parts,
        "hashStart": ref[2] * 100,
        "hashEnd": ref[2] * 100 + 99,
        "activeSegments": 4,
        "hotKeys": {"seen": sum(parts), "error": 0, "counts": {"hot": sum(parts)}} if busy else None,
    }
