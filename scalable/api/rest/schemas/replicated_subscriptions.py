"""Request and response types for replicated subscriptions and portable checkpoints."""

from scalable.api.core.parsing import Body
from scalable.api.rest.schemas.readers import ReaderCheckpointBody
from scalable.wire.replication import PortableCheckpoint


class SubscriptionReplicationBody(Body):
    """The replication status of a subscription.

    `exchangedAtMs` is the last exchange with any peer, to within five seconds. `conflict` explains
    why a peer ignores the subscription. `originStreams` counts the source segments with stored progress.
    """

    replicated: bool
    created_by_peer: bool
    exchanged_at_ms: int | None
    conflict: str | None
    origin_streams: int


class ImportCheckpointBody(Body):
    """`start` is the checkpoint of the previous response, if that was not complete."""

    portable: PortableCheckpoint
    start: ReaderCheckpointBody | None = None


class ImportedCheckpointBody(Body):
    """A local checkpoint. An incomplete one is safe to use, but repeats more messages."""

    checkpoint: ReaderCheckpointBody
    complete: bool
