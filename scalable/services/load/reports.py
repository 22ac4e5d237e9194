"""Store and query the load pipeline's reports (PIP-483, Load reporting)."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from math import ceil
from typing import Any

from django.conf import settings
from django.db import transaction

from scalable import events
from scalable.domain.errors import InvalidParameter, MalformedLoadReport, TopicNotFound
from scalable.domain.load.rates import LoadRecord, SegmentRates, is_material, stale_after_seconds
from scalable.domain.load.rollups import COARSER, MINUTE_MS, MINUTES, active_duration_ms, layers
from scalable.domain.names import TopicName
from scalable.metadata.autoscale import evaluations
from scalable.metadata.clock import database_now, milliseconds, to_datetime
from scalable.metadata.load import reports as metadata
from scalable.metadata.load import rollups
from scalable.metadata.load.reports import RollupRecord, SegmentRef, TopicPolicies
from scalable.metadata.topics import topics
from scalable.services.policies.autoscale import resolve
from scalable.wire.loads import MAX_TIME_MS, ReportedLoad, ReportedRollup, parse_loads, parse_rollups

MAX_REPORTER_LENGTH = 255
MAX_ROLLUPS_READ = 20_000

_DELETED_ROLLUPS_PER_REPORT = 500


@dataclass(frozen=True, slots=True)
class ReportOutcome:
    """Entry counts for a report. An unknown entry refers to a missing topic or segment."""

    written: int
    unchanged: int
    unknown: int

    def to_json(self) -> dict[str, int]:
        return asdict(self)


@dataclass(frozen=True, slots=True)
class TopicLoads:
    """The loads of a topic's active segments. `known` is False if the watermark is missing or stale."""

    loads: Mapping[int, LoadRecord]
    watermark_ms: int | None
    known: bool

    def to_json(self) -> dict[str, Any]:
        """Serialize with the field names of SegmentLoadStats in PIP-483."""
        return {
            "watermarkMs": self.watermark_ms,
            "known": self.known,
            "segments": {
                str(segment_id): {**record.rates.by_metric(), "modifiedAtMs": record.modified_at_ms}
                for segment_id, record in sorted(self.loads.items())
            },
        }


def load_known(*, watermark_ms: int | None, now_ms: int, rate_window_seconds: float) -> bool:
    """Return whether the watermark is recent enough for the autoscaler to use the loads."""
    stale_after_ms = stale_after_seconds(rate_window_seconds) * 1000
    return watermark_ms is not None and now_ms - watermark_ms <= stale_after_ms


@transaction.atomic
def report_loads(*, reporter: str, watermark_ms: int, loads: Sequence[Mapping[str, Any]]) -> ReportOutcome:
    """Store the loads that changed materially and advance the reporter's watermark.

    `loads` contains ReportedLoad objects. The last entry for a segment wins. Deleted and sealed segments
    count as unknown. A report older than the reporter's watermark is ignored.

    Raises MalformedLoadReport.
    """
    reported = _latest(parse_loads(loads))
    _check_report(reporter, watermark_ms)
    now = database_now()
    watermark = min(to_datetime(watermark_ms), now)
    previous = metadata.lock_watermark(reporter, at=now)
    if previous is not None and watermark < previous:
        return ReportOutcome(written=0, unchanged=len(reported), unknown=0)
    metadata.move_watermark(reporter, watermark=watermark, at=now)
    known = _known_loads(reported)
    written = _write_changes({ref: SegmentRates(*load.rates) for ref, load in known.items()})
    unknown = len(reported) - len(known)
    return ReportOutcome(written=written, unchanged=len(known) - written, unknown=unknown)


@transaction.atomic
def report_load_history(*, entries: Sequence[Mapping[str, Any]]) -> ReportOutcome:
    """Store one-minute rollups (ReportedRollup objects) and update the coarser tiers.

    An entry replaces a stored minute unless it covers less time, as happens after a pipeline restart.
    Expired minutes are ignored, because their coarser rollups can no longer be recomputed. Sealed and
    pruned segments are accepted, because their last minute arrives after the seal.

    Raises MalformedLoadReport.
    """
    latest = {
        ((rollup.incarnation, rollup.segment_id), rollup.minute_ms): rollup
        for rollup in parse_rollups(entries)
    }
    names = metadata.topic_names(metadata.lock_topics({rollup.incarnation for rollup in latest.values()}))
    existing = metadata.existing_segments({ref for ref, _ in latest})
    now_ms = milliseconds(database_now())
    known = {
        key: rollup
        for key, rollup in latest.items()
        if key[0] in existing and names.get(rollup.incarnation) == rollup.topic
    }
    accepted = {key: rollup for key, rollup in known.items() if rollup.minute_ms >= MINUTES.start_ms(now_ms)}
    observed = metadata.observed_minutes(accepted)
    accepted = {key: rollup for key, rollup in accepted.items() if rollup.observed_ms >= observed.get(key, 0)}
    metadata.write_rollups((rollup.incarnation, _to_rollup(rollup)) for rollup in accepted.values())
    _roll_up({key: rollup.observed_ms for key, rollup in accepted.items()}, now_ms)
    rollups.trim(now_ms=now_ms, limit=_DELETED_ROLLUPS_PER_REPORT)
    evaluations.schedule_for_rollups({rollup.incarnation for rollup in accepted.values()})
    return ReportOutcome(
        written=len(accepted), unchanged=len(known) - len(accepted), unknown=len(latest) - len(known)
    )


def _roll_up(minutes: Mapping[tuple[SegmentRef, int], int], now_ms: int) -> None:
    """Recompute the coarser rollups that contain the completed minutes.

    The pipeline's clock may be ahead, so a fully observed minute counts as complete. The preceding minute
    is included because it may have been incomplete when it was reported.
    """
    first_ms = MINUTES.start_ms(now_ms)
    completed = {
        (ref, each_ms)
        for (ref, minute_ms), observed_ms in minutes.items()
        if observed_ms == MINUTE_MS or minute_ms + MINUTE_MS <= now_ms
        for each_ms in (minute_ms - MINUTE_MS, minute_ms)
        if each_ms >= first_ms
    }
    for ring, finer in COARSER:
        rollups.roll_up(
            {(ref, ring.block_ms(minute_ms)) for ref, minute_ms in completed}, tier=ring, finer=finer
        )


def loads_for_decision(*, incarnation: int, rate_window_seconds: float, now_ms: int) -> TopicLoads:
    """Return a topic's loads and whether they are fresh at `now_ms`."""
    active = metadata.active_segments([incarnation])
    records = metadata.load_records([incarnation])
    watermark_ms = metadata.newest_watermark_ms()
    return TopicLoads(
        loads={ref[1]: record for ref, record in records.items() if ref in active},
        watermark_ms=watermark_ms,
        known=load_known(watermark_ms=watermark_ms, now_ms=now_ms, rate_window_seconds=rate_window_seconds),
    )


def topic_loads(*, name: TopicName) -> TopicLoads:
    """Return a topic's loads and whether they are fresh under its effective policy.

    Raises TopicNotFound.
    """
    found = find_policies(name)
    policy = resolve(topic=found.topic, namespace=found.namespace).policy
    return loads_for_decision(
        incarnation=found.incarnation,
        rate_window_seconds=policy.rate_window_seconds,
        now_ms=milliseconds(database_now()),
    )


def get_load_history(
    *, name: TopicName, from_ms: int, to_ms: int, segment_id: int | None = None
) -> Sequence[RollupRecord]:
    """Return up to the newest 20,000 rollups that start in [from_ms, to_ms], oldest first.

    Each period comes from the finest tier that still covers it. A sealed segment's mean excludes the time
    after the seal, which would make a busy segment look idle.

    Raises TopicNotFound or InvalidParameter.
    """
    for parameter, value in (("fromMs", from_ms), ("toMs", to_ms)):
        if not 0 <= value <= MAX_TIME_MS:
            raise InvalidParameter(
                parameter=parameter, value=value, problem="it must be a Unix timestamp in milliseconds"
            )
    incarnation = find_policies(name).incarnation
    tiers = layers(milliseconds(database_now()))
    found = rollups.read_layers(
        incarnation, tiers, from_ms=from_ms, to_ms=to_ms, limit=MAX_ROLLUPS_READ, segment_id=segment_id
    )
    lifespans = metadata.read_active_periods(incarnation, {rollup.segment_id for rollup in found})
    return [
        until_sealed(rollup, *lifespans[rollup.segment_id]) if rollup.segment_id in lifespans else rollup
        for rollup in found
    ]


def until_sealed(rollup: RollupRecord, created_ms: int, sealed_ms: int) -> RollupRecord:
    """Rescale the inbound means to the time before the seal, without raising them above the peaks."""
    duration_ms = active_duration_ms(
        rollup.observed_ms,
        start_ms=rollup.minute_ms,
        width_ms=rollup.span_minutes * MINUTE_MS,
        created_ms=created_ms,
        sealed_ms=sealed_ms,
    )
    if duration_ms == rollup.observed_ms:
        return rollup
    # Reports are not trusted to keep the mean below the peak.
    max_ratio = max(
        (min(1.0, mean / peak) for mean, peak in zip(rollup.mean, rollup.peak, strict=True) if peak > 0),
        default=0.0,
    )
    over_ms = min(rollup.observed_ms, max(duration_ms, ceil(rollup.observed_ms * max_ratio), 1))
    factor = rollup.observed_ms / over_ms
    return replace(
        rollup,
        mean=tuple(mean * factor for mean in rollup.mean),
        bytes_rate_in=rollup.bytes_rate_in * factor,
        observed_ms=over_ms,
    )


def find_policies(name: TopicName) -> TopicPolicies:
    """Return a topic's incarnation and policy overrides. Raises TopicNotFound."""
    found = metadata.find_topic(name)
    if found is None:
        raise TopicNotFound(topic=str(name))
    return found


def _latest(loads: Sequence[ReportedLoad]) -> dict[SegmentRef, ReportedLoad]:
    return {(load.incarnation, load.segment_id): load for load in loads}


def _check_report(reporter: object, watermark_ms: object) -> None:
    if not isinstance(reporter, str) or not 1 <= len(reporter) <= MAX_REPORTER_LENGTH or "\0" in reporter:
        raise MalformedLoadReport(
            problem=f"reporter must be a string of 1 to {MAX_REPORTER_LENGTH} characters"
        )
    if isinstance(watermark_ms, bool) or not isinstance(watermark_ms, int):
        raise MalformedLoadReport(problem="watermarkMs must be an integer")
    if not 0 <= watermark_ms <= MAX_TIME_MS:
        raise MalformedLoadReport(problem="watermarkMs must be a Unix timestamp in milliseconds")


def _known_loads(reported: Mapping[SegmentRef, ReportedLoad]) -> dict[SegmentRef, ReportedLoad]:
    incarnations = {incarnation for incarnation, _ in reported}
    names, active = metadata.topic_names(incarnations), metadata.active_segments(incarnations)
    return {ref: load for ref, load in reported.items() if ref in active and names.get(ref[0]) == load.topic}


def _write_changes(rates: Mapping[SegmentRef, SegmentRates]) -> int:
    """Store material changes. Compare before locking, so that an unchanged report never blocks."""
    changed = _material(rates)
    if not changed:
        return 0
    locked = metadata.lock_topics({incarnation for incarnation, _ in changed})
    active = metadata.active_segments(locked)
    changed = _material({ref: rates[ref] for ref in changed if ref in active})
    metadata.write_loads(changed, modified_at=database_now())
    evaluations.schedule_for_loads({incarnation for incarnation, _ in changed})
    _publish_changes({incarnation for incarnation, _ in changed})
    return len(changed)


def _material(rates: Mapping[SegmentRef, SegmentRates]) -> dict[SegmentRef, SegmentRates]:
    threshold = settings.SCALABLE_LOAD_CHANGE_THRESHOLD
    records = metadata.load_records({incarnation for incarnation, _ in rates})
    written = {ref: record.rates for ref, record in records.items()}
    return {ref: rate for ref, rate in rates.items() if is_material(written.get(ref), rate, threshold)}


def _publish_changes(incarnations: set[int]) -> None:
    names, rates = metadata.topic_names(incarnations), metadata.messages_in(incarnations)
    for incarnation in sorted(incarnations):
        revision = topics.increment_revision(incarnation, msg_rate_in=rates.get(incarnation, 0.0))
        events.publish(events.TopicChanged(incarnation, names[incarnation], revision))


def _to_rollup(rollup: ReportedRollup) -> RollupRecord:
    mean, peak = tuple(rollup.mean), tuple(rollup.max)
    return RollupRecord(
        rollup.segment_id,
        rollup.minute_ms,
        mean,
        peak,
        observed_ms=rollup.observed_ms,
        bytes_rate_in=rollup.bytes_rate_in,
        msg_rate_out=rollup.msg_rate_out,
        bytes_rate_out=rollup.bytes_rate_out,
    )
