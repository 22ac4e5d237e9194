"""Hand segments over between consumers so that a segment never has two owners.

The current owner is asked to release the segment, and keeps it until it does so or the deadline passes.
Each new owner gets a higher generation, which fences the previous owner's acknowledgements. If the next
owner leaves first, the handover is cancelled and the generation is unchanged.

The same rules apply to the entry buckets of a key-shared subscription.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from scalable.domain.errors import GenerationSuperseded, SegmentNotOwned
from scalable.domain.subscriptions.assignment import KeyT, assign


@dataclass(frozen=True, slots=True)
class Ownership:
    """The owner of a segment within a subscription.

    `next_owner` and `release_deadline_ms` are set during a handover.
    """

    owner: str | None = None
    next_owner: str | None = None
    generation: int = 0
    release_deadline_ms: int | None = None

    @property
    def in_hand_over(self) -> bool:
        """Whether the owner has been asked to release the segment."""
        return self.next_owner is not None

    def granted(self, consumer: str) -> Ownership:
        """Assign the segment to `consumer` under a new generation."""
        return Ownership(owner=consumer, generation=self.generation + 1)

    def vacated(self) -> Ownership:
        """Remove the owner, but accept its late acknowledgements until there is a new one."""
        return Ownership(generation=self.generation)

    def withdrawn(self) -> Ownership:
        """Remove the owner and reject its late acknowledgements."""
        return self if self.owner is None else Ownership(generation=self.generation + 1)

    def after_seek(self) -> Ownership:
        """Start a new generation, so that messages delivered before the seek cannot be acknowledged."""
        return replace(self, generation=self.generation + 1)

    def after_abort(self) -> Ownership:
        """Start a new generation. A pending handover completes, because the owner has nothing to finish."""
        return self.after_seek() if self.next_owner is None else self.granted(self.next_owner)

    def after_takeover(self, replaced: Collection[str]) -> Ownership:
        """Start a new generation if another consumer instance has taken over the owner's name.

        A pending handover completes immediately, because the new instance has no messages to finish.
        """
        if self.owner is None or self.owner not in replaced:
            return self
        return self.granted(self.next_owner or self.owner)

    def released(self, *, segment_id: int, consumer: str, generation: int) -> Ownership:
        """Complete the handover after the owner's release. An unrequested release changes nothing.

        Raises SegmentNotOwned or GenerationSuperseded.
        """
        if generation < self.generation:
            raise GenerationSuperseded(
                segment_id=segment_id, generation=generation, current_generation=self.generation
            )
        if consumer != self.owner or generation != self.generation:
            raise SegmentNotOwned(consumer=consumer, segment_id=segment_id)
        return self if self.next_owner is None else self.granted(self.next_owner)

    def past_deadline(self, now_ms: int) -> Ownership:
        """Complete the handover if the release deadline has passed."""
        if self.next_owner is None or self.release_deadline_ms is None or now_ms < self.release_deadline_ms:
            return self
        return self.granted(self.next_owner)

    def reassigned_to(
        self, target: str, consumers: Collection[str], *, now_ms: int, hand_over_ms: int
    ) -> Ownership:
        """Start a handover to `target`, or assign the segment immediately if it has no live owner.

        A redirected handover keeps its deadline, so that joining consumers cannot postpone it
        indefinitely.
        """
        if self.owner not in consumers:
            return self.granted(target)
        if target == self.owner:
            return replace(self, next_owner=None, release_deadline_ms=None)
        if self.in_hand_over:
            return replace(self, next_owner=target).past_deadline(now_ms)
        return replace(self, next_owner=target, release_deadline_ms=now_ms + hand_over_ms)


def rebalance(
    ownerships: Mapping[KeyT, Ownership],
    assignable: Sequence[KeyT],
    consumers: Collection[str],
    *,
    blocked: Collection[KeyT] = (),
    preferred: Mapping[KeyT, str] | None = None,
    keep_handovers: bool = False,
    now_ms: int,
    hand_over_ms: int,
) -> dict[KeyT, Ownership]:
    """Recompute all ownerships after a join, leave, drain, seek, layout change or deadline.

    Overdue handovers are completed, and pending ones continue if the balance allows. `blocked` units must
    wait for their ancestors again and are withdrawn. Other units that are not `assignable` are vacated.
    `preferred` is passed to `assign`. With `keep_handovers`, a handover continues even if cancelling it
    would be equally balanced, because it may serve the balance across topics. The function is idempotent.
    """
    live = frozenset(consumers)
    before = {key: _complete_if_overdue(ownerships.get(key, Ownership()), live, now_ms) for key in assignable}
    current = {key: state.owner for key, state in before.items() if state.owner is not None}
    pending = {key: state.next_owner for key, state in before.items() if state.next_owner is not None}
    if keep_handovers:
        current |= {key: name for key, name in pending.items() if name in live}
    target = assign(assignable, live, current, {**(preferred or {}), **pending})
    after = {
        key: state.withdrawn() if key in blocked else state.vacated() for key, state in ownerships.items()
    }
    for key, consumer in target.items():
        after[key] = before[key].reassigned_to(consumer, live, now_ms=now_ms, hand_over_ms=hand_over_ms)
    return after


def _complete_if_overdue(state: Ownership, live: Collection[str], now_ms: int) -> Ownership:
    return state.past_deadline(now_ms) if state.next_owner in live else state
