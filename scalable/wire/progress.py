"""The JSON documents that carry subscription progress between installations."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from scalable.domain.origins import Origin
from scalable.domain.subscriptions.progress import Coverage, Pairing, Progress
from scalable.wire.replication import Identifier

MAX_REPLICATED_SUBSCRIPTIONS = 256
"""The limit per topic."""

Number = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Text = Annotated[str, Meta(max_length=512, pattern=r"^[^\x00]*$")]
Streams = dict[Text, tuple[tuple[Number, ...], ...]]


def encode_progress(progress: Progress) -> Streams:
    return {stream: coverage.to_rows() for stream, coverage in progress.items()}


def decode_progress(streams: Streams) -> dict[str, Coverage]:
    """Raises ValueError if the name or the steps of a stream are invalid."""
    return {str(Origin.parse(stream)): Coverage.from_rows(steps) for stream, steps in streams.items()}


class _Document(Struct, forbid_unknown_fields=True, kw_only=True, rename="camel"):
    pass


class SubscriptionProgress(_Document, kw_only=True):
    """The streams of a replicated subscription that have changed, up to `version`.

    Each stream has steps [first hash, end, first, end, ...], whose first range of offsets starts at 0.
    Versions are comparable only while `stateId` stays the same. With `create`, the receiver creates the
    subscription if it is missing. `pairingId`, `exclusive` and `partners` decide who may follow it.
    """

    name: Text
    type: Literal["STREAM", "QUEUE"]
    key_shared: bool
    create: bool
    state_id: Text
    version: Number
    pairing_id: Identifier
    exclusive: bool
    partners: dict[Identifier, Identifier]
    streams: Streams

    def __post_init__(self) -> None:
        decode_progress(self.streams)

    @property
    def pairing(self) -> Pairing:
        return Pairing(self.pairing_id, exclusive=self.exclusive, partners=self.partners)


class ProgressReport(_Document, kw_only=True):
    """An installation's replicated subscriptions of one topic.

    `timelines` has, by installation id, the sender's timeline and those from which it has received messages.
    `conflicts` explains, by name, which subscriptions of the previous report the sender has ignored.
    """

    lineage_id: Identifier
    installation_id: Identifier
    timelines: dict[Text, Number]
    subscriptions: Annotated[list[SubscriptionProgress], Meta(max_length=MAX_REPLICATED_SUBSCRIPTIONS)]
    conflicts: dict[Text, Text]


class ProgressRequest(_Document, kw_only=True):
    """A report, and the versions of the receiver's progress that the sender already has, by state id."""

    report: ProgressReport
    since: dict[Text, Number]


class PortableCheckpoint(_Document, kw_only=True):
    """A checkpoint that is valid on every installation that has a replica of the topic."""

    timelines: dict[Text, Number]
    streams: Streams

    def __post_init__(self) -> None:
        decode_progress(self.streams)
