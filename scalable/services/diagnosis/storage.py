"""Find the topics whose payloads are not where their storage policy puts them."""

from collections.abc import Iterator

from django.conf import settings

from scalable.domain.diagnosis.problems import Finding
from scalable.domain.storage import (
    describe_inline_batches,
    describe_lost_payloads,
    is_mostly_inline,
)
from scalable.metadata import quotas
from scalable.metadata.diagnosis import problems as facts
from scalable.storage.pulsar import catalog, losses

SAMPLED_BATCHES = 100_000
"""What one run reads, unless that leaves a segment fewer than `MIN_SEGMENT_SAMPLE`."""
MIN_SEGMENT_SAMPLE = 10
MAX_SEGMENT_SAMPLE = 100


def find_storage_problems() -> Iterator[Finding]:
    yield from _find_lost_payloads()
    yield from _find_inline_topics()


def _find_lost_payloads() -> Iterator[Finding]:
    recorded = losses.read_recorded()
    for incarnation, topic in facts.read_topics(recorded).items():
        loss = recorded[incarnation]
        yield describe_lost_payloads(topic.resource, messages=loss.messages, segments=loss.segments)


def _find_inline_topics() -> Iterator[Finding]:
    active_segments = quotas.count_pulsar_segments()
    if not active_segments:
        return

    fair_sample = SAMPLED_BATCHES // max(1, sum(active_segments.values()))
    rates = catalog.estimate_write_rates(
        list(active_segments),
        sample=min(max(fair_sample, MIN_SEGMENT_SAMPLE), MAX_SEGMENT_SAMPLE),
        inline_bytes=settings.SCALABLE_PULSAR_INLINE_BYTES,
    )

    reported = {row.problem.incarnation for row in facts.read_stored(["storage"])}
    inline = [
        incarnation
        for incarnation, rate in rates.items()
        if is_mostly_inline(rate, is_reported=incarnation in reported)
    ]

    for incarnation, topic in facts.read_topics(inline).items():
        yield describe_inline_batches(
            topic.resource, rates[incarnation], inline_bytes=settings.SCALABLE_PULSAR_INLINE_BYTES
        )
