"""Decide which entries of a Pulsar producer are duplicates. See docs/design/binary-protocol.md.

The unit is the entry, because the sequence ids of consecutive entries can interleave. Each entry has a mark,
which is stored as the sequence of its batches. An entry without a mark is always stored.
"""

import uuid
from collections.abc import Sequence

from msgspec.structs import replace

from scalable.api.sessions.producer import Accepted, AtomicProducerSession
from scalable.domain.errors import TransactionSequenceUsed
from scalable.node.runtime import node
from scalable.services.messages import appends
from scalable.storage.types import SequenceUse
from scalable.wire.records.header import NO_SEQUENCE

UNNAMED_PREFIX = "unnamed-"
CHECKSUM_BITS = 24


def generate_name(*, has_policy: bool) -> str:
    """The name fixes the kind of marks, so that a change of the policy never mixes them."""
    return f"{'producer-' if has_policy else UNNAMED_PREFIX}{uuid.uuid4().hex}"


class Deduplicator:
    """Stores every entry, as Pulsar does by default. `stored` is the highest mark at the last read."""

    def __init__(self, session: AtomicProducerSession, stored: int) -> None:
        self._session, self.stored = session, stored

    @property
    def last_sequence_id(self) -> int:
        """The id above which the client should number its messages."""
        return self.stored

    async def mark(self, sequence_id: int, checksum: int, transaction_id: uuid.UUID | None) -> int | None:
        """Return the next entry's mark, which can be NO_SEQUENCE, or None if it is a duplicate."""
        return NO_SEQUENCE

    def rewind(self) -> None:
        """Forget the entries that were marked since `commit`, because they were not stored."""

    def commit(self) -> None:
        """Note that the marked entries are stored."""


class _MarkingDeduplicator(Deduplicator):
    _seen = _committed = NO_SEQUENCE

    def rewind(self) -> None:
        self._seen = self._committed

    def commit(self) -> None:
        self._committed = self._seen

    async def _find(self, mark: int, transaction_id: uuid.UUID | None) -> SequenceUse:
        return await node.call(
            appends.find_sequence,
            incarnation=self._session.incarnation,
            producer=self._session.producer,
            role=self._session.subject.role,
            sequence=mark,
            transaction_id=transaction_id,
        )


class SequenceDeduplicator(_MarkingDeduplicator):
    """Pulsar's deduplication policy: an entry is a duplicate unless its id is above all earlier ones."""

    async def mark(self, sequence_id: int, checksum: int, transaction_id: uuid.UUID | None) -> int | None:
        if sequence_id < 0:
            return NO_SEQUENCE
        if sequence_id > max(self.stored, self._seen):
            self._seen = sequence_id
            return sequence_id
        use = await self._find(sequence_id, transaction_id)
        if use.is_hidden and not use.is_stored:  # A receipt would lose the messages.
            raise TransactionSequenceUsed(producer=self._session.producer, sequence=sequence_id)
        return None


class ResendDeduplicator(_MarkingDeduplicator):
    """Drops only what a client sends again after a disconnect.

    Without the policy, sequence ids may repeat or go back. The mark therefore includes the entry's checksum,
    and only an entry whose exact mark is stored is a duplicate.
    """

    @property
    def last_sequence_id(self) -> int:
        return NO_SEQUENCE

    async def mark(self, sequence_id: int, checksum: int, transaction_id: uuid.UUID | None) -> int | None:
        mark = sequence_id << CHECKSUM_BITS | checksum % (1 << CHECKSUM_BITS)
        if not self._seen < mark < 1 << 63:
            return NO_SEQUENCE
        self._seen = mark
        if mark > self.stored:
            return mark
        return None if (await self._find(mark, transaction_id)).is_stored else NO_SEQUENCE


def choose_deduplicator(name: str, *, has_policy: bool) -> type[Deduplicator]:
    if name.startswith(UNNAMED_PREFIX):
        return ResendDeduplicator
    return SequenceDeduplicator if has_policy else Deduplicator


def apply_mark(batches: Sequence[Accepted], mark: int) -> list[Accepted]:
    """Mark the entry's first batch in each segment. Its other batches there share the fate of that one."""
    marked: list[Accepted] = []
    for accepted in batches:
        batch = accepted.batch
        continues = bool(marked) and marked[-1].batch.segment_id == batch.segment_id
        sequence = NO_SEQUENCE if continues else mark
        header = replace(batch.header, first_sequence=sequence, last_sequence=sequence)
        marked.append(Accepted(accepted.publish, replace(batch, header=header, continues=continues)))
    return marked
