"""Decide which topics a poll reads directly, and which the brokers' reports keep current."""

import random
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from scalable.domain.attached.broker_stats import REFRESH_MS, agrees, update_levels, update_rates
from scalable.domain.attached.topics import Attachment, Observation
from scalable.metadata import attached
from scalable.pulsar.broker_stats import BrokerStats
from scalable.services.attached.observations import Reading

ROTATED_TOPICS = 10
"""Each poll reads this many of the topics read longest ago, because no report has properties or policies."""
ROTATED_OBSTRUCTED = 20
"""Each poll also checks this many of the topics that cannot be scaled until they have a retention."""
NEW_TOPIC_AGE_MS = 40_000
"""A new topic is queued as if it was read this long ago. Topics with older figures, which would soon be
shown as stale, go first."""


@dataclass(slots=True)
class Plan:
    """What a poll does with each topic. All names are those in Pulsar.

    Attributes:
        resting: The idle topics whose report has not changed, by incarnation (the id of a topic).
        reported: The readings of the topics for which the brokers' reports are enough.
        direct: The topics to read directly, the most urgent first.
        substitutes: The brokers' figures for some of those, in case the poll does not get to them.
    """

    resting: list[int] = field(default_factory=list)
    reported: list[Reading] = field(default_factory=list)
    direct: list[str] = field(default_factory=list)
    substitutes: dict[str, Reading] = field(default_factory=dict)


def plan_poll(
    mirrors: Mapping[str, Attachment],
    brokers: BrokerStats,
    *,
    listed: Collection[str],
    new_names: Collection[str],
    at_ms: int,
) -> Plan:
    plan = Plan()
    direct = _choose_direct(mirrors, listed)

    # For a resting topic, only a digest of its report is compared. Its stored stats are not even loaded.
    digests = {}
    for name, attachment in mirrors.items():
        digest = brokers.digest(name)
        if attachment.rest_digest == digest and not attachment.stale and name not in direct:
            plan.resting.append(attachment.incarnation)
        else:
            digests[name] = digest

    observations = attached.read_observations([mirrors[name].incarnation for name in digests])
    on_silent_brokers = set()
    for name, digest in digests.items():
        last = observations.get(mirrors[name].incarnation, Observation())
        if any(segment.owner_broker in brokers.silent for segment in last.stats.layout.segments.values()):
            on_silent_brokers.add(name)

        reading = _read_report(brokers, name, mirrors[name], last, digest, at_ms)
        if reading is None:
            direct.add(name)
        elif name in direct or last.has_unconfirmed_cursors:
            direct.add(name)
            plan.substitutes[name] = reading
        else:
            plan.reported.append(reading)

    # Requests that wait for a slow broker go last, so that they do not use up the time of the others.
    read_at_ms = {name: mirrors[name].read_at_ms or 0 for name in direct}
    read_at_ms |= dict.fromkeys(new_names, at_ms - NEW_TOPIC_AGE_MS)
    plan.direct = list(read_at_ms)
    random.shuffle(plan.direct)  # Ties must not favour the same topics in every poll.
    plan.direct.sort(key=lambda name: (name in on_silent_brokers, read_at_ms[name]))
    return plan


def _choose_direct(mirrors: Mapping[str, Attachment], listed: Collection[str]) -> set[str]:
    """Return the topics to read directly, whatever the brokers report."""

    def choose_oldest(names: Iterable[str], count: int) -> list[str]:
        return sorted(names, key=lambda name: mirrors[name].read_at_ms or 0)[:count]

    # A missing name in a list does not prove that the topic was deleted. Only its own response does.
    direct = {name for name, attachment in mirrors.items() if attachment.needs_reading or name not in listed}
    direct.update(choose_oldest(mirrors.keys() - direct, ROTATED_TOPICS))

    obstructed = [name for name in mirrors.keys() - direct if mirrors[name].retention_obstacle]
    direct.update(choose_oldest(obstructed, ROTATED_OBSTRUCTED))
    return direct


def _read_report(
    brokers: BrokerStats, name: str, attachment: Attachment, last: Observation, digest: str, at_ms: int
) -> Reading | None:
    """Return None if the reports lack the topic, or show a change that only a direct reading can explain."""
    report = brokers.find(name)
    if report is None or not agrees(report, last):
        return None

    stats = update_rates(last.stats, report)
    # Just after a direct reading, the report may be the older of the two, so only its rates are taken.
    # Without a digest, the topic does not count as resting, and a later poll takes the backlogs too.
    if at_ms - (attachment.read_at_ms or 0) < REFRESH_MS and not attachment.stale:
        return Reading(attachment, last, stats, report.counters)

    return Reading(attachment, last, update_levels(stats, report), report.counters, digest)
