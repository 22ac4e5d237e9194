"""Batch a queue consumer's acknowledgements, negative acknowledgements and renewals."""

from dataclasses import dataclass, field

from msgspec import UNSET

from scalable.domain.ranges import Range
from scalable.wire.frames import NegativeAck, QueueAck, Renew


@dataclass(slots=True)
class AckBatch:
    """The queued writes for one segment."""

    acknowledged: dict[int, list[Range]] = field(default_factory=dict)
    """The offsets by the *incarnation* of the cursor that delivered them, which every seek changes."""
    returned: dict[tuple[int, bool, bool, str | None, bool | None], list[Range]] = field(default_factory=dict)
    """The offsets to deliver again, by the other fields of their frames."""
    renewals: dict[bool, list[Renew]] = field(default_factory=dict)
    """The requests to extend claims, by whether the application is about to process the messages."""

    def acknowledge(self, frame: QueueAck) -> None:
        self.acknowledged.setdefault(frame.incarnation, []).extend(frame.ranges)

    def return_claims(self, frame: NegativeAck) -> None:
        may_run = None if frame.may_run is UNSET else frame.may_run
        options = frame.delay_ms, frame.count_delivery, frame.suspect, frame.error or None, may_run
        self.returned.setdefault(options, []).extend(frame.ranges)

    def renew(self, frame: Renew) -> None:
        self.renewals.setdefault(frame.attempt, []).append(frame)
