"""Request and response types for readers that store their own checkpoints."""

from typing import Annotated

from msgspec import Meta

from scalable.api.core.parsing import Body
from scalable.api.rest.schemas.common import Identifier
from scalable.api.rest.schemas.subscriptions import SegmentIdText
from scalable.domain.subscriptions.checkpoint import Checkpoint


class ReaderCheckpointBody(Body):
    """A checkpoint in its JSON form."""

    incarnation: Identifier
    positions: Annotated[dict[SegmentIdText, Identifier], Meta(max_length=100_000)]
    timeline: Identifier = 0
    restored: Identifier = 0

    def to_checkpoint(self) -> Checkpoint:
        positions = {int(segment_id): offset for segment_id, offset in self.positions.items()}
        return Checkpoint(self.incarnation, positions, self.restored, self.timeline)


class RetentionHoldBody(Body):
    """The checkpoint's segments in which unread messages had already been deleted."""

    skipped_segment_ids: list[Identifier]
