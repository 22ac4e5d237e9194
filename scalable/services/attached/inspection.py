"""Read the stats of the segments whose backlog lasts, to learn how old it is and whether it moves."""

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from itertools import islice

from django.db import transaction

from scalable.domain.attached.backlogs import add_inspection, list_due_segments
from scalable.domain.attached.segment_stats import RemoteSegmentStats
from scalable.domain.errors import PulsarRefused, PulsarUnavailable
from scalable.domain.names import TopicName
from scalable.metadata import attached, topics
from scalable.metadata.attached import PollLease
from scalable.metadata.clock import database_now, milliseconds
from scalable.pulsar import scalable_topics
from scalable.pulsar.admin import PulsarAdmin

MAX_SEGMENTS = 100
THREADS = 4
WORK_SECONDS = 2.0
"""No request starts after this time. The segments that were not tried stay due."""
ANSWER_SECONDS = 5.0
"""The last requests get this much longer. Then they are given up, so that no topic goes stale."""

Segment = tuple[int, int]
"""A topic's incarnation and a segment id."""


def inspect_segments(admin: PulsarAdmin, lease: PollLease) -> str | None:
    """Inspect the segments that are due. Return the first of Pulsar's errors, if any. Raises LeaseLost."""
    now_ms = milliseconds(database_now())
    names = attached.list_due_inspections(lease.cluster, now_ms=now_ms, limit=MAX_SEGMENTS)
    if not names:
        return None

    observations = attached.read_observations(list(names))
    due = (
        (incarnation, segment_id)
        for incarnation in names
        if incarnation in observations
        for segment_id in list_due_segments(observations[incarnation].waits, now_ms=now_ms)
    )
    answers, errors = _read(admin, names, list(islice(due, MAX_SEGMENTS)))
    _store(lease, answers)
    return min(errors, default=None)


def _read(
    admin: PulsarAdmin, names: Mapping[int, TopicName], segments: Sequence[Segment]
) -> tuple[dict[Segment, RemoteSegmentStats | None], list[str]]:
    """Return the stats of the segments that were tried, with None for a failure, and the errors."""
    threads = ThreadPoolExecutor(THREADS, "pulsar-segment")
    requests = {
        (incarnation, segment_id): threads.submit(
            scalable_topics.read_segment_stats, admin, names[incarnation], segment_id
        )
        for incarnation, segment_id in segments
    }
    wait(requests.values(), WORK_SECONDS)
    threads.shutdown(wait=False, cancel_futures=True)
    started = {segment: request for segment, request in requests.items() if not request.cancelled()}
    wait(started.values(), ANSWER_SECONDS)

    answers: dict[Segment, RemoteSegmentStats | None] = {}
    errors = []
    for segment, request in started.items():
        answers[segment] = None
        try:
            answers[segment] = request.result(timeout=0)
        except TimeoutError:
            errors.append("Pulsar responded too slowly for some backlogs to be inspected.")
        except (PulsarUnavailable, PulsarRefused) as error:
            errors.append(error.reason)
    return answers, errors


@transaction.atomic
def _store(lease: PollLease, answers: Mapping[Segment, RemoteSegmentStats | None]) -> None:
    attached.renew_lease(lease)
    locked = topics.lock_many({incarnation for incarnation, _ in answers}, skip_locked=False)
    observations = attached.read_observations([topic.incarnation for topic in locked])

    at_ms = milliseconds(database_now())
    for (incarnation, segment_id), stats in answers.items():
        if observation := observations.get(incarnation):
            waits = add_inspection(observation.waits, segment_id, stats, at_ms=at_ms)
            observations[incarnation] = observation.with_waits(waits)

    for incarnation, observation in observations.items():
        attached.write_waits(incarnation, observation)
