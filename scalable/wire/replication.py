"""The requests that a replicator sends to a peer. See docs/design/replication.md."""

from typing import Annotated

import msgspec
from msgspec import Meta

from scalable.domain.keyspace import MAX_HASH
from scalable.domain.origins import StreamProgress

MAX_SHIPMENT_BATCHES = 4_000
MAX_PROGRESS_ENTRIES = 2 * (MAX_HASH + 1)
"""Enough for an open stream per hash, with a range of retired streams beside each."""

Identifier = Annotated[str, Meta(pattern="^[0-9A-Za-z]+$", max_length=32)]
Number = Annotated[int, Meta(ge=0, le=2**62)]


class SourceState(msgspec.Struct, frozen=True, rename="camel"):
    """A source topic, and how much of it the peer has stored. `timeline` is that of the source database.

    The source recognizes its own states by their `signature`. Only a state from an older release has none.
    """

    installation_id: Identifier
    incarnation: Number
    created_at_ms: Number
    timeline: Number
    progress: StreamProgress
    signature: Annotated[str, Meta(pattern="^[0-9a-f]*$", max_length=64)] = ""

    def __post_init__(self) -> None:
        if len(self.progress.offsets) + len(self.progress.finished) > MAX_PROGRESS_ENTRIES:
            raise ValueError(f"the progress must have at most {MAX_PROGRESS_ENTRIES} entries")


class ReplicaState(msgspec.Struct, frozen=True, rename="camel"):
    """The peer's topic. `version` changes with every shipment, and `source` is null before the first."""

    version: Identifier
    created_at_ms: Number
    max_request_bytes: Number
    source: SourceState | None


class SourceBatch(msgspec.Struct, frozen=True, array_like=True):
    """A batch as the source stores it. `keyless_hash` routes it if it has neither keys nor a routing hash."""

    segment_id: Number
    base_offset: Number
    keyless_hash: Annotated[int, Meta(ge=0, le=MAX_HASH)]
    payload: bytes


class Shipment(msgspec.Struct, frozen=True, rename="camel"):
    """Batches that the peer stores together with the new `source` state, if it is still at `version`.

    `starts` has, by segment id, the offset from which the batches leave no message out. An advance of the
    progress that does not start there is a gap.
    """

    lineage_id: Identifier
    version: Identifier
    source: SourceState
    batches: Annotated[list[SourceBatch], Meta(max_length=MAX_SHIPMENT_BATCHES)]
    starts: dict[Number, Number] = {}


class ShipmentReceipt(msgspec.Struct, frozen=True):
    """The version that the next shipment must name."""

    version: Identifier
