"""The rules of a producer's exclusive access. See docs/design/pulsar.md#exclusive-producers."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import IntEnum

from scalable.domain.errors import ProducerFenced
from scalable.domain.keyspace import HashRange


class AccessMode(IntEnum):
    """The numbers are those of Pulsar's binary protocol."""

    SHARED = 0
    EXCLUSIVE = 1
    WAIT_FOR_EXCLUSIVE = 2
    EXCLUSIVE_WITH_FENCING = 3


@dataclass(frozen=True, slots=True)
class Applicant:
    """A producer that wants a segment for itself, or the whole topic if `segment_id` is None.

    `epoch` is that of its last lease. `application` is equal for the segment producers of one V5 producer.
    """

    mode: AccessMode
    segment_id: int | None
    role: str
    name: str
    application: str
    epoch: int | None


@dataclass(frozen=True, slots=True)
class LeaseRecord:
    """A present or past lease on some keys. Without an `epoch`, it is a place in the queue for them."""

    lease_id: int
    hashes: HashRange
    segment_id: int | None
    role: str
    name: str
    application: str
    epoch: int | None
    is_live: bool

    def is_resumed_by(self, applicant: Applicant) -> bool:
        is_same = (self.role, self.name, self.epoch) == (applicant.role, applicant.name, applicant.epoch)
        return is_same and self.epoch is not None

    def is_inherited_by(self, applicant: Applicant, active_ids: Collection[int]) -> bool:
        """Return whether the holder of a sealed segment is asking for one of its descendants."""
        is_sealed = self.segment_id is not None and self.segment_id not in active_ids
        return is_sealed and (self.role, self.application) == (applicant.role, applicant.application)


def choose_epoch(
    applicant: Applicant,
    leases: Sequence[LeaseRecord],
    *,
    active_ids: Collection[int],
    has_rivals: bool,
) -> int | None:
    """Return the epoch of the applicant's lease, or None if it must wait. Raises ProducerFenced.

    `leases` are those that overlap its keys. Rivals are shared producers, and those ahead in the queue.
    """
    newest_epoch = max((lease.epoch for lease in leases if lease.epoch is not None), default=-1)
    if applicant.epoch is not None and applicant.epoch < newest_epoch:
        raise ProducerFenced(problem="Another exclusive producer has taken over.")

    live_leases = [lease for lease in leases if lease.is_live]
    if live_leases:
        is_available = all(
            lease.is_resumed_by(applicant) or lease.is_inherited_by(applicant, active_ids)
            for lease in live_leases
        )
    else:
        is_available = not has_rivals

    if is_available or applicant.mode is AccessMode.EXCLUSIVE_WITH_FENCING:
        # A client that misses the reply comes back with the same epoch again.
        is_resuming = any(lease.is_resumed_by(applicant) for lease in leases)
        return newest_epoch if is_resuming else newest_epoch + 1
    if applicant.mode is AccessMode.WAIT_FOR_EXCLUSIVE:
        return None

    others = f"the exclusive producer {live_leases[0].name}" if live_leases else "other producers"
    raise ProducerFenced(problem=f"The topic has {others}.")
