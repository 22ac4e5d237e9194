"""Read topics *directly*, each with its own requests for metadata and stats, and act on the answers.

Threads send the requests. Only the poll's own thread uses the database, or changes anything in Pulsar.
"""

from collections.abc import Iterable
from concurrent.futures import FIRST_COMPLETED, Executor, Future, wait
from dataclasses import dataclass, field
from itertools import islice
from time import monotonic
from typing import NamedTuple

from scalable.domain.attached.topics import Attachment, RemoteStats
from scalable.domain.errors import PulsarRefused, PulsarUnavailable, ScalableError
from scalable.domain.names import TopicName
from scalable.metadata import attached
from scalable.pulsar import scalable_topics
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.broker_stats import BrokerStats
from scalable.pulsar.scalable_topics import RemoteTopic
from scalable.services.attached import mirror
from scalable.services.attached.handover import hand_back, take_over
from scalable.services.attached.holds import release_hold
from scalable.services.attached.observations import Reading, truncate_stats
from scalable.services.attached.obstacles import check_retention
from scalable.services.attached.poll import THREADS, Poll


@dataclass(slots=True)
class DirectReadings:
    """What became of the topics. A topic in neither `answered` nor `hanging` was not asked, for lack of time.

    Attributes:
        readings: The stats to store.
        answered: The topics for which Pulsar gave a response or an error.
        hanging: The topics whose requests were still under way at the deadline.
    """

    readings: list[Reading] = field(default_factory=list)
    answered: set[str] = field(default_factory=set)
    hanging: set[str] = field(default_factory=set)


class _Answer(NamedTuple):
    """Pulsar's responses about one topic. The metadata is used even if the request for stats failed."""

    remote: RemoteTopic
    stats: RemoteStats | ScalableError


def read_directly(
    poll: Poll,
    admin: PulsarAdmin,
    threads: Executor,
    names: Iterable[str],
    *,
    brokers: BrokerStats,
    deadline: float,
) -> DirectReadings:
    """Read topics in their order, a few at a time, until the monotonic `deadline`. Raises LeaseLost."""
    result = DirectReadings()
    waiting = iter(names)
    requests: dict[Future[_Answer | None], str] = {}

    while monotonic() < deadline:
        for name in islice(waiting, THREADS - len(requests)):
            requests[threads.submit(_ask_about, admin, name)] = name
        if not requests:
            break

        for request in wait(requests, deadline - monotonic(), FIRST_COMPLETED).done:
            name = requests.pop(request)
            result.answered.add(name)
            with poll.marking_stale_on_error([name]):
                if reading := _apply_answer(poll, admin, name, request.result(), brokers):
                    result.readings.append(reading)
    result.hanging = set(requests.values())

    # The next poll starts with the topics that were asked longest ago, whatever came of it.
    asked = poll.mirrors.keys() & (result.answered | result.hanging)
    attached.mark_read(poll.lease, [poll.mirrors[name].incarnation for name in asked], at_ms=poll.at_ms)
    return result


def _ask_about(admin: PulsarAdmin, name: str) -> _Answer | None:
    """Return None if the topic does not exist."""
    topic = TopicName.parse(name)
    remote = scalable_topics.read_topic(admin, topic)
    if remote is None:
        return None

    try:
        return _Answer(remote, scalable_topics.read_stats(admin, topic))
    except (PulsarUnavailable, PulsarRefused) as error:
        return _Answer(remote, error)


def _apply_answer(
    poll: Poll, admin: PulsarAdmin, name: str, answer: _Answer | None, brokers: BrokerStats
) -> Reading | None:
    """Return the stats to store, or None for a deleted topic."""
    _delete_obsolete_mirror(poll, name, answer)
    if answer is None:
        return None

    attachment = _store_metadata(poll, name, answer.remote)
    attachment = _apply_mode(poll, admin, attachment, answer.remote)

    if isinstance(answer.stats, ScalableError):
        raise answer.stats
    _require_complete(name, answer.stats)
    # Version 0.7 may have left a subscription in the topic. Deleting it changes the stats.
    stats = release_hold(admin, poll.lease, attachment, answer.stats)
    _require_complete(name, stats)

    last = attached.read_observation(attachment.incarnation)
    report = brokers.find(name)
    counters = report.counters if report else {}
    return Reading(attachment, last, truncate_stats(stats), counters, is_direct=True)


def _delete_obsolete_mirror(poll: Poll, name: str, answer: _Answer | None) -> None:
    """Delete the mirror of a topic that Pulsar has deleted, also if a new topic has taken its name."""
    attachment = poll.mirrors.get(name)
    if attachment and not (answer and mirror.is_mirror_of(attachment, answer.remote)):
        mirror.delete_mirror(poll.lease, attachment)
        del poll.mirrors[name]


def _store_metadata(poll: Poll, name: str, remote: RemoteTopic) -> Attachment:
    """Create or update the mirror. Return its present state, because a user may have changed the mode."""
    if name not in poll.mirrors:
        poll.mirrors[name] = mirror.create_mirror(poll.lease, TopicName.parse(name), remote)
        return poll.mirrors[name]

    mirror.update_mirror(poll.mirrors[name], remote)
    return attached.read_mirror(poll.mirrors[name].incarnation)


def _apply_mode(poll: Poll, admin: PulsarAdmin, attachment: Attachment, remote: RemoteTopic) -> Attachment:
    """Turn Pulsar's autoscaler off or back on. Return the attachment with its retention obstacle updated."""
    if attachment.mode != "manage":
        hand_back(admin, poll.lease, attachment, remote)

    attachment = check_retention(admin, attachment)
    # A failing safety check prevents a takeover. After a takeover, Pulsar's autoscaler stays off all the
    # same, because its splits would lose messages too.
    if attachment.mode == "manage" and (attachment.override_saved or not attachment.obstacle):
        take_over(admin, poll.lease, attachment, remote)
    return attachment


def _require_complete(name: str, stats: RemoteStats) -> None:
    if not stats.is_complete:
        raise PulsarUnavailable(problem=f"its stats of {name} lack segments, as they do after a broker fails")
