"""What the preview of a seek adds to its plan: the messages that are gone, would go or would repeat."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from scalable.domain.access import Subject
from scalable.domain.effects import Effect, describe_count
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.undo import LastMove, Mark
from scalable.domain.units import format_time
from scalable.metadata import retention
from scalable.metadata.clock import database_now, milliseconds
from scalable.services.effects.moves import PlannedMove
from scalable.services.policies import resolve_retention
from scalable.services.subscriptions import seek
from scalable.services.subscriptions.cursors import AtTime, CopiedPosition, Start
from scalable.services.subscriptions.seek import SeekResult, SegmentMove
from scalable.storage.registry import get_storage


@dataclass(frozen=True, slots=True, kw_only=True)
class MovePreview:
    """What a seek, skip or clearing would do in a topic of either kind. See `rest.SeekPreview`."""

    epoch: int
    segments: Sequence[SegmentMove]
    warnings: Sequence[str]
    is_harmful: bool
    removed_until_ms: int | None = None
    expiring_messages: int | None = 0
    is_estimate: bool = False
    is_backlog_after_known: bool = True


@dataclass(frozen=True, slots=True)
class SeekEffects:
    """`expiring` describes the skipped messages that are already past the retention period or the TTL."""

    expiring: Effect | None
    quota_warnings: Sequence[str]
    removed_until_ms: int | None = None

    @property
    def is_harmful(self) -> bool:
        return bool(self.expiring or self.quota_warnings)

    def list_warnings(self) -> list[str]:
        warnings = []
        if self.removed_until_ms is not None:
            warnings.append(
                "Retention or a limit has deleted messages that were stored until"
                f" {format_time(self.removed_until_ms)}. They cannot be replayed."
            )
        if self.expiring:
            count = describe_count(self.expiring.count or 0, self.expiring.precision).removesuffix(" of")
            warnings.append(
                f"Retention or the TTL will delete {count} of the skipped messages within minutes."
                " An undo cannot bring them back then."
            )
        return [*warnings, *self.quota_warnings]

    def to_preview(self, result: SeekResult) -> MovePreview:
        return MovePreview(
            epoch=result.epoch,
            segments=result.segments,
            warnings=self.list_warnings(),
            is_harmful=self.is_harmful,
            removed_until_ms=self.removed_until_ms,
            expiring_messages=self.expiring.count if self.expiring else 0,
        )


@dataclass(frozen=True, slots=True)
class UndoEffects:
    """`of_seek` has what any seek to the same positions would do."""

    result: SeekResult
    move: LastMove
    of_seek: SeekEffects
    repeated: int
    removed: int

    @property
    def is_harmful(self) -> bool:
        return bool(self.result.skipped or self.repeated) or self.of_seek.is_harmful

    def list_warnings(self) -> list[str]:
        warnings = []
        if self.result.skipped:
            warnings.append(
                f"This skips {self.result.skipped:,} of the waiting messages. An undo cannot be undone."
            )
        if self.removed:
            warnings.append(
                f"Retention or a limit has already deleted {self.removed:,} of the skipped messages."
            )
        if self.repeated:
            warnings.append(f"This repeats {self.repeated:,} of the messages that consumers have finished.")
        if self.result.subscription.replicated:
            warnings.append(
                "This applies only to this installation. Peers keep the skipped messages as acknowledged,"
                " so consume them here."
            )
        return warnings + self.of_seek.list_warnings()


def preview_move(result: SeekResult, start: Start | None = None) -> MovePreview | None:
    """Return None if the move has been applied."""
    if result.applied:
        return None

    preview = find_seek_effects(result, start).to_preview(result)
    if isinstance(start, CopiedPosition):
        return replace(preview, warnings=[*start.warnings, *preview.warnings])
    return preview


def find_seek_effects(result: SeekResult, start: Start | None = None) -> SeekEffects:
    """Explain a move that has not been applied. `start` is where a seek was asked to go."""
    effects = _run_rules(result, can_replay=start is not None)
    if isinstance(start, AtTime):
        deleted_until_ms = _find_deleted_until_ms(result.subscription.incarnation)
        if deleted_until_ms is not None and start.time_ms <= deleted_until_ms:
            return replace(effects, removed_until_ms=deleted_until_ms)
    return effects


def _run_rules(result: SeekResult, *, can_replay: bool) -> SeekEffects:
    move = PlannedMove(result)
    warnings = [move.warn_of_early_deletion(), move.warn_of_large_backlog() if can_replay else None]
    return SeekEffects(move.find_expiring(), list(filter(None, warnings)))


def _find_deleted_until_ms(incarnation: int) -> int | None:
    """Return when the newest of a topic's deleted messages was stored, or None if it has them all."""
    if (recorded_ms := retention.read_deleted_until_ms(incarnation)) is not None:
        return recorded_ms

    # Versions before 0.6 did not record the time. What they deleted is older than what they left.
    stores = get_storage().segment_stats(incarnation=incarnation)
    starts = {(segment_id, store.start_offset) for segment_id, store in stores.items() if store.start_offset}
    heads = get_storage().find_heads(incarnation=incarnation, positions=starts)

    bounds_ms = [head.stored_at_ms for head in heads.values()]
    if len(heads) < len(starts):
        retention_seconds = max(0, resolve_retention(incarnation=incarnation).value)
        bounds_ms.append(milliseconds(database_now()) - retention_seconds * 1000)
    if sealed_at_ms := retention.read_pruned_until_ms(incarnation):
        bounds_ms.append(sealed_at_ms)
    return max(bounds_ms, default=None)


def preview_undo(
    *, name: TopicName, subscription: str, moved_at_ms: int | None, subject: Subject
) -> UndoEffects:
    """Raises the errors of `seek.undo`."""
    result = seek.undo(
        name=name, subscription=subscription, moved_at_ms=moved_at_ms, preview=True, subject=subject
    )
    move = seek.require_last_move(result.subscription, moved_at_ms)

    marks = {segment.segment_id: move.marks.get(segment.segment_id, Mark()) for segment in result.segments}
    spans = {
        segment.segment_id: range(
            segment.to_position, max(segment.to_position, marks[segment.segment_id].end)
        )
        for segment in result.segments
    }
    still_stored = get_storage().count_visible_many(
        incarnation=result.subscription.incarnation, spans=spans, subscription=subscription
    )

    repeated = 0
    for segment in result.segments:
        # Undoing a rewind passes the replayed messages that are still waiting.
        passed = max(0, segment.to_position - segment.from_position)
        added_backlog = segment.backlog_after - max(0, segment.backlog_before - passed)
        repeated += marks[segment.segment_id].count_repeated(
            still_stored=still_stored[segment.segment_id], added_backlog=added_backlog
        )

    removed = sum(
        mark.count_removed(still_stored=still_stored.get(segment_id, 0))
        for segment_id, mark in move.marks.items()
    )
    return UndoEffects(result, move, _run_rules(result, can_replay=True), repeated, removed)
