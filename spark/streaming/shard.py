"""The rates of one shard of topics. This module runs on the executors and does no I/O.

`Shard.advance` depends only on the state and its arguments, so a repeated micro-batch gives the same result.
"""

import math
from collections import Counter
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any

import msgspec
import numpy as np
import pandas as pd
import pyarrow as pa
from numpy.typing import NDArray

from scalable import estimation
from scalable.domain.load import DEFAULT_CHANGE_THRESHOLD, METRICS
from scalable.wire.load import POLLER_PREFIX
from spark.streaming.completeness import CLOCK_TOLERANCE_MS, RETENTION_MS, Completeness, Header
from spark.streaming.samples import COUNTS

STATE_VERSION = 4
"""Increase this when the state of either query changes incompatibly. The job then starts a new checkpoint."""
REFRESH_MS = 30_000
"""How often unchanged loads are sent again, in case the server ignored or lost them."""
REFRESH_IDLE_MS = 300_000
"""Segments without a sample for this long, such as sealed ones, are no longer refreshed."""
UNKNOWN_NODE_US = -1
"""Stands for null in the rows' integer column."""

_TIMES = ("born_ms", "seen_ms", "complete_ms", "every_ms", "window_ms")
_SEGMENT = np.dtype(
    [
        *((name, "<i8") for name in ("incarnation", "segment_id", *_TIMES)),
        ("polled", "<i8"),
        ("reported", "<f8", estimation.ESTIMATE_WIDTH),
        ("reported_share", "<f8"),
    ]
)
_SAMPLE = np.dtype(
    [
        ("segment", "<i8"),
        ("start_ms", "<i8"),
        ("end_ms", "<i8"),
        ("counts", "<f8", len(COUNTS)),
        ("node_us", "<f8"),
    ]
)
_OPTIONAL_COLUMNS = frozenset({"reported_share", "node_us"})
"""These are stored apart from their records, and an old checkpoint can lack them."""
_LOAD_FIELDS = ("topic", "incarnation", "segmentId", *METRICS, "trendRates", "trendSlopes", "nodeShare")


class RowKind(IntEnum):
    HEADER = 0
    SAMPLE = 1
    MALFORMED = 2


@dataclass(frozen=True, slots=True)
class ShardUpdate:
    """The result of one micro-batch.

    Attributes:
        loads: The entries to report, in the form of `scalable.wire.load.ReportedLoad`.
        message_faults: The `duplicates`, `future` and `missing` messages. All shards count the same ones.
        sample_faults: The `malformed` and `late` rows of this shard.
    """

    watermark_ms: int
    loads: list[dict[str, Any]]
    message_faults: Counter[str]
    sample_faults: Counter[str]


class _Stored(msgspec.Struct):
    version: int
    completeness: Completeness
    topics: dict[int, str]
    segments: tuple[int, bytes]
    samples: tuple[int, bytes]
    optional_columns: dict[str, tuple[int, bytes]] = {}


def _pack(array: NDArray[Any]) -> tuple[int, bytes]:
    # Spark is slow to pass large state values between the JVM and Python.
    return array.nbytes, pa.compress(array.tobytes(), "zstd", asbytes=True)


def _unpack(packed: tuple[int, bytes], dtype: np.dtype[Any]) -> NDArray[Any]:
    size, data = packed
    return np.frombuffer(pa.decompress(data, size, "zstd"), dtype)


def _without_optional(dtype: np.dtype[Any]) -> np.dtype[Any]:
    return np.dtype([(name, dtype[name]) for name in dtype.names or () if name not in _OPTIONAL_COLUMNS])


def _pack_records(records: NDArray[Any]) -> tuple[int, bytes]:
    dtype = _without_optional(records.dtype)
    return _pack(records[list(dtype.names or ())].astype(dtype))


def _unpack_records(
    packed: tuple[int, bytes], dtype: np.dtype[Any], optional_columns: dict[str, tuple[int, bytes]]
) -> NDArray[Any]:
    """Restore the records. An optional column that was not stored is NaN."""
    required = _unpack(packed, _without_optional(dtype))
    records = np.zeros(len(required), dtype)

    for name in dtype.names or ():
        if name in optional_columns:
            records[name] = _unpack(optional_columns[name], dtype[name])
        else:
            records[name] = np.nan if name in _OPTIONAL_COLUMNS else required[name]
    return records


@dataclass(slots=True)
class Shard:
    """The state of a shard.

    Attributes:
        topics: Topic names by incarnation.
        segments: One record per segment. Its samples span `born_ms` to `seen_ms`, and its window ends at
            `complete_ms`. `polled` is 1 if a poller is its only source.
        samples: The samples that a window still needs. `segment` is an index into `segments`.
    """

    completeness: Completeness = field(default_factory=Completeness)
    topics: dict[int, str] = field(default_factory=dict)
    segments: NDArray[Any] = field(default_factory=lambda: np.zeros(0, _SEGMENT))
    samples: NDArray[Any] = field(default_factory=lambda: np.zeros(0, _SAMPLE))

    def encode(self) -> bytes:
        """Serialize the state as MessagePack, with the arrays as compressed little-endian records."""
        arrays = _pack_records(self.segments), _pack_records(self.samples)
        optional_columns = {
            "reported_share": _pack(self.segments["reported_share"]),
            "node_us": _pack(self.samples["node_us"]),
        }
        stored = _Stored(STATE_VERSION, self.completeness, self.topics, *arrays, optional_columns)
        return msgspec.msgpack.encode(stored)

    @classmethod
    def decode(cls, data: bytes) -> Shard | None:
        """Return the encoded state, or None if it is corrupt or has another version."""
        try:
            stored = msgspec.msgpack.decode(data, type=_Stored)
            segments = _unpack_records(stored.segments, _SEGMENT, stored.optional_columns)
            samples = _unpack_records(stored.samples, _SAMPLE, stored.optional_columns)
        except msgspec.DecodeError, ValueError, OSError:
            return None

        if stored.version != STATE_VERSION:
            return None
        return cls(stored.completeness, stored.topics, segments, samples)

    def advance(
        self, rows: pd.DataFrame, *, now_ms: int, change_threshold: float = DEFAULT_CHANGE_THRESHOLD
    ) -> ShardUpdate:
        """Apply the shard's rows of a micro-batch, in any order. See `spark.streaming.rates.shard_rows`."""
        # After the clock was set back, every new sample would be late until it has caught up.
        if self.completeness.watermark_ms > now_ms + CLOCK_TOLERANCE_MS:
            self.completeness = Completeness()
            self.topics = {}
            self.segments = self.segments[:0]
            self.samples = self.samples[:0]

        previous_watermark_ms = self.completeness.watermark_ms
        kinds = rows["kind"].to_numpy()
        message_faults = Counter[str]()
        accepted = self._accept(rows[kinds == RowKind.HEADER], message_faults, now_ms)

        new_samples = rows[(kinds == RowKind.SAMPLE) & np.isin(rows["message"], list(accepted))]
        polled_messages = [message for message, node in accepted.items() if node.startswith(POLLER_PREFIX)]
        is_polled = np.isin(new_samples["message"], polled_messages)
        if len(new_samples):
            # A fixed order makes the floating-point sums repeatable.
            order = np.lexsort((new_samples["message"], new_samples["atMs"]))
            self._add(new_samples.take(order), is_polled[order])

        self.completeness.advance(now_ms=now_ms)
        watermark_ms = self.completeness.watermark_ms
        loads = []
        if len(self.segments):
            is_refresh_due = watermark_ms // REFRESH_MS > previous_watermark_ms // REFRESH_MS
            loads = self._report(change_threshold, refresh=is_refresh_due)
            self._evict()

        sample_faults = Counter(
            malformed=int(np.sum(kinds == RowKind.MALFORMED)),
            late=int(np.sum((new_samples["atMs"] < previous_watermark_ms) & ~is_polled)),
        )
        return ShardUpdate(watermark_ms, loads, message_faults, sample_faults)

    @property
    def is_settled(self) -> bool:
        """Whether heartbeats alone can change no load: every window is empty, and was refreshed since."""
        is_sampled = self.segments["polled"] == 0  # A polled window moves only with its samples.
        sampled = self.segments[is_sampled]
        idle_ms = sampled["complete_ms"] - sampled["seen_ms"]
        return bool(np.all(idle_ms >= sampled["window_ms"] + REFRESH_MS))

    def _accept(self, headers: pd.DataFrame, faults: Counter[str], now_ms: int) -> dict[int, str]:
        """Return the node of each message that is neither a duplicate nor dated in the future."""
        names = ("node", "sequence", "message", "atMs", "heartbeatMs", "complete")
        ordered = sorted(zip(*(headers[name].tolist() for name in names), strict=True))

        nodes = {}
        for node, sequence, message, at_ms, heartbeat_ms, is_complete in ordered:
            header = Header(node, sequence, at_ms, heartbeat_ms, is_complete)
            if self.completeness.accept(header, faults, now_ms=now_ms):
                nodes[message] = node
        return nodes

    def _add(self, rows: pd.DataFrame, is_polled: estimation.Mask) -> None:
        index = self._find_or_add_segments(rows)

        new_samples = np.zeros(len(rows), _SAMPLE)
        new_samples["segment"] = index
        new_samples["end_ms"] = rows["atMs"]
        new_samples["start_ms"] = new_samples["end_ms"] - rows["intervalMs"].to_numpy()
        new_samples["counts"] = np.column_stack([rows[name] for name in COUNTS])
        is_unknown = (rows["nodeUs"].to_numpy() == UNKNOWN_NODE_US) & new_samples["counts"].any(axis=1)
        new_samples["node_us"] = np.where(is_unknown, np.nan, np.maximum(rows["nodeUs"], 0))
        self.samples = np.concatenate([self.samples, new_samples])

        np.minimum.at(self.segments["born_ms"], index, new_samples["start_ms"])
        np.maximum.at(self.segments["seen_ms"], index, new_samples["end_ms"])

        # The newest sample has the topic's current policy.
        is_newest = new_samples["end_ms"] == self.segments["seen_ms"][index]
        self.segments["every_ms"][index[is_newest]] = rows["everyMs"].to_numpy()[is_newest]
        self.segments["window_ms"][index[is_newest]] = rows["windowMs"].to_numpy()[is_newest]

        topics = rows.drop_duplicates("incarnation", keep="last")
        self.topics.update(zip(topics["incarnation"].tolist(), topics["topic"].tolist(), strict=True))

        if is_polled.any():
            self.segments["polled"][index[is_polled]] = 1
            self._restart_after_gaps()

    def _restart_after_gaps(self) -> None:
        """Treat a polled segment as new after a gap in its samples, which would otherwise count as idle."""
        # Without these names, mypy spends minutes on the overloads of NumPy's nested indexing.
        segment_indexes = self.samples["segment"]
        is_polled = self.segments["polled"][segment_indexes] == 1
        samples = self.samples[is_polled]
        samples = samples[np.lexsort((samples["start_ms"], samples["segment"]))]

        before, after = samples[:-1], samples[1:]
        follows_gap = (after["segment"] == before["segment"]) & (after["start_ms"] > before["end_ms"])
        resumed = after[follows_gap]
        resumed = resumed[resumed["start_ms"] > self.segments["born_ms"][resumed["segment"]]]

        np.maximum.at(self.segments["born_ms"], resumed["segment"], resumed["start_ms"])
        self.segments["reported"][resumed["segment"]] = np.nan

    def _find_or_add_segments(self, rows: pd.DataFrame) -> estimation.Integers:
        """Return the index of each row's segment."""
        known_count = len(self.segments)
        incarnations = np.concatenate([self.segments["incarnation"], rows["incarnation"]])
        ids = np.concatenate([self.segments["segment_id"], rows["segmentId"]])
        # `factorize` numbers values by first appearance, so known segments keep their index.
        incarnation_codes, _ = pd.factorize(incarnations)
        id_codes, _ = pd.factorize(ids)
        index, distinct = pd.factorize(incarnation_codes * len(ids) + id_codes)

        added = np.zeros(len(distinct) - known_count, _SEGMENT)
        added["born_ms"] = np.iinfo(np.int64).max  # `_add` lowers this to the start of the first sample.
        added["reported"] = np.nan
        added["reported_share"] = np.nan

        self.segments = np.concatenate([self.segments, added])
        self.segments["incarnation"][index] = incarnations
        self.segments["segment_id"][index] = ids
        return np.asarray(index[known_count:], np.int64)

    def _report(self, change_threshold: float, *, refresh: bool) -> list[dict[str, Any]]:
        segments = self.segments
        watermark_ms = self.completeness.watermark_ms
        # Nodes sample a topic at multiples of its interval, so later traffic is not yet published.
        sampled_ms = watermark_ms - watermark_ms % segments["every_ms"]
        sampled_ms = np.where(segments["polled"], segments["seen_ms"], sampled_ms)
        complete_ms = np.maximum(segments["complete_ms"], sampled_ms)
        segments["complete_ms"] = complete_ms

        samples = estimation.Samples(*(self.samples[name] for name in estimation.Samples._fields))
        windows = {
            "born_ms": segments["born_ms"],
            "end_ms": segments["complete_ms"],
            "window_ms": segments["window_ms"],
        }
        current = estimation.estimate_loads(samples, **windows)
        shares = estimation.estimate_node_shares(samples, self.samples["node_us"], **windows)

        due, outgoing, segments["reported"] = estimation.select_changes(
            segments["reported"], current, change_threshold
        )
        due |= estimation.is_known(current) & estimation.node_share_changed(
            segments["reported_share"], shares
        )
        if refresh:
            idle_ms = np.where(segments["polled"], 0, REFRESH_IDLE_MS)
            is_recent = watermark_ms - segments["seen_ms"] <= idle_ms + segments["every_ms"]
            due |= estimation.is_known(current) & is_recent
        segments["reported_share"][due] = shares[due]

        incarnations = segments["incarnation"][due].tolist()
        columns = (
            map(self.topics.get, incarnations),
            incarnations,
            segments["segment_id"][due].tolist(),
            *outgoing[due, estimation.RATES].T.tolist(),
            outgoing[due, estimation.TREND_RATES].tolist(),
            outgoing[due, estimation.TREND_SLOPES].tolist(),
            [None if math.isnan(share) else share for share in shares[due].tolist()],
        )
        return [dict(zip(_LOAD_FIELDS, load, strict=True)) for load in zip(*columns, strict=True)]

    def _evict(self) -> None:
        window_start_ms = self.segments["complete_ms"] - self.segments["window_ms"]
        # The window of a polled segment stops moving with its last sample.
        horizon_ms = np.where(self.segments["polled"], self.completeness.watermark_ms, window_start_ms)
        is_kept = self.segments["seen_ms"] >= horizon_ms - RETENTION_MS

        index = self.samples["segment"]
        self.samples = self.samples[(self.samples["end_ms"] > window_start_ms[index]) & is_kept[index]]

        if not is_kept.all():
            new_indexes = np.cumsum(is_kept) - 1
            self.samples["segment"] = new_indexes[self.samples["segment"]]
            self.segments = self.segments[is_kept]
            incarnations = np.unique(self.segments["incarnation"]).tolist()
            self.topics = {incarnation: self.topics[incarnation] for incarnation in incarnations}
