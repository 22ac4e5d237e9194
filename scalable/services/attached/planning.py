"""Decide which topics a poll reads on their own, and which the brokers' reports keep current."""

import random
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from scalable.domain.attached import Attachment, Observation
from scalable.domain.broker_stats import REFRESH_MS, agrees, update_levels, update_rates
from scalable.metadata import attached
from scalable.pulsar.broker_stats import BrokerStats
from scalable.services.attached.observations import Reading

ROTATED_TOPICS = 10
"""Each poll reads this many topics in turn, for what no broker reports: properties and policies."""
ROTATED_OBSTRUCTED = 20
"""And this many that wait for a retention."""
NEW_TOPIC_AGE_MS = 40_000
"""A new topic takes its turn as if it had been read this long ago, after those that are about to go stale."""


@dataclass(slots=True)
class Plan:
    """What a poll does with each topic. All names are those in Pulsar.

    Attributes:
        resting: The incarnations of the idle topics whose report has not changed.
        reported: The readings that follow from the brokers' reports, also for some of the `direct` topics.
        direct: The topics to read on their own, the most urgent first.
    """

    resting: list[int] = field(default_factory=list)
    reported: dict[str, Reading] = field(default_factory=dict)
    direct: list[str] = field(default_factory=list)


def plan_poll(
    mirrors: Mapping[str, Attachment],
    brokers: BrokerStats,
    *,
    listed: Collection[str],
    new_names: Collection[str],
    at_ms: int,
) -> Plan:
    def read_at_ms(name: str) -> int:
        return mirrors[name].read_at_ms or 0 if name in mirrors else at_ms - NEW_TOPIC_AGE_MS

    # Only a topic's own response proves that it was deleted.
    direct = {name for name, attachment in mirrors.items() if attachment.needs_reading or name not in listed}
    direct.update(sorted(mirrors.keys() - direct, key=read_at_ms)[:ROTATED_TOPICS])
    obstructed = [name for name in mirrors.keys() - direct if mirrors[name].retention_obstacle]
    direct.update(sorted(obstructed, key=read_at_ms)[:ROTATED_OBSTRUCTED])

    plan = Plan()
    awake = {}
    for name, attachment in mirrors.items():
        digest = brokers.digest(name)
        if attachment.rest_digest == digest and not attachment.stale and name not in direct:
            plan.resting.append(attachment.incarnation)
        else:
            awake[name] = digest

    observations = attached.read_observations([mirrors[name].incarnation for name in awake])
    on_silent_brokers = set()
    for name, digest in awake.items():
        attachment = mirrors[name]
        last = observations.get(attachment.incarnation, Observation())
        if reading := _read_report(brokers, name, attachment, last, digest, at_ms):
            plan.reported[name] = reading

        if reading is None or last.has_unconfirmed_cursors:
            direct.add(name)
        if any(segment.owner_broker in brokers.silent for segment in last.stats.layout.segments.values()):
            on_silent_brokers.add(name)

    # Requests that wait for a slow broker must not use up the time of the others.
    plan.direct = [*direct, *new_names]
    random.shuffle(plan.direct)
    plan.direct.sort(key=lambda name: (name in on_silent_brokers, read_at_ms(name)))
    return plan


def _read_report(
    brokers: BrokerStats, name: str, attachment: Attachment, last: Observation, digest: str, at_ms: int
) -> Reading | None:
    report = brokers.find(name)
    if report is None or not agrees(report, last):
        return None

    stats = update_rates(last.stats, report)
    # The report may be older than the topic's own stats. A backlog must not go back in time.
    if at_ms - (attachment.read_at_ms or 0) < REFRESH_MS and not attachment.stale:
        return Reading(attachment, last, stats, report.counters)

    return Reading(attachment, last, update_levels(stats, report), report.counters, digest)
