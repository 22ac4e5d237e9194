"""List the topics of an attached cluster, and choose the new ones that get a mirror."""

from collections.abc import Collection, Sequence
from concurrent.futures import Executor
from functools import partial
from itertools import chain
from time import monotonic
from typing import NamedTuple

from scalable.domain.attached.topics import MAX_DIRECT_TOPICS, MAX_TOPICS, local_name
from scalable.domain.errors import InvalidName, PulsarRefused, PulsarUnavailable
from scalable.domain.names import TopicName
from scalable.pulsar import scalable_topics
from scalable.pulsar.admin import PulsarAdmin
from scalable.services.attached.poll import Poll

LISTING_SECONDS = 20.0


class Listing(NamedTuple):
    """A cluster's selected namespaces, and their topics."""

    namespaces: list[str]
    topics: set[str]


def list_cluster(poll: Poll, admin: PulsarAdmin, threads: Executor) -> Listing:
    """Raises PulsarUnavailable or PulsarRefused if no namespace can be listed."""
    deadline = monotonic() + LISTING_SECONDS
    try:
        namespaces = poll.lease.namespaces or _list_all_namespaces(admin, threads, deadline)
        return Listing(namespaces, _list_topics(poll, admin, threads, namespaces, deadline))
    except TimeoutError:
        raise PulsarUnavailable(problem="listing its topics took too long; select fewer namespaces") from None


def _list_all_namespaces(admin: PulsarAdmin, threads: Executor, deadline: float) -> list[str]:
    tenants = scalable_topics.list_tenants(admin)
    lists = threads.map(
        partial(scalable_topics.list_namespaces, admin), tenants, timeout=deadline - monotonic()
    )
    return list(chain.from_iterable(lists))


def _list_topics(
    poll: Poll, admin: PulsarAdmin, threads: Executor, namespaces: Sequence[str], deadline: float
) -> set[str]:
    """Leave out a namespace that fails. Its topics are then read directly, to see if they still exist."""
    requests = [threads.submit(scalable_topics.list_topics, admin, name) for name in namespaces]
    topics = set()
    errors = []
    for request in requests:
        try:
            topics.update(request.result(deadline - monotonic()))
        except (PulsarUnavailable, PulsarRefused) as error:
            errors.append(error)

    if errors and len(errors) == len(requests):
        raise errors[0]
    poll.errors += [error.reason for error in errors]
    return topics


def choose_new_topics(
    poll: Poll, admin: PulsarAdmin, listed: Collection[str], *, has_reports: bool
) -> list[str]:
    """Return the new topics that fit within the limit, and record in the poll how many do not."""
    poll.topic_limit = MAX_TOPICS if has_reports else min(MAX_TOPICS, MAX_DIRECT_TOPICS)
    room = max(0, poll.topic_limit - len(poll.mirrors))

    unmirrored = sorted(set(listed) - poll.mirrors.keys())
    new_names = [name for name in unmirrored if _can_mirror(poll, admin, name)]

    poll.omitted_topics = len(new_names[room:])
    if poll.omitted_topics:
        shown_count = len(listed) - poll.omitted_topics
        error = f"Only {shown_count:,} of {len(listed):,} topics are shown. Select fewer namespaces."
        if poll.topic_limit < MAX_TOPICS:
            error += (
                f" The limit is {MAX_TOPICS:,} if the token is a Pulsar superuser's, and the workers can"
                " reach the brokers."
            )
        poll.errors.append(error)
    return new_names[:room]


def _can_mirror(poll: Poll, admin: PulsarAdmin, name: str) -> bool:
    """Return whether this server and the brokers can both handle a name. This sends no request."""
    try:
        topic = TopicName.parse(name)
        local_name(poll.lease.cluster, topic)
        scalable_topics.require_stats(admin, topic)
    except (InvalidName, PulsarUnavailable) as error:
        poll.errors.append(f"A topic is not shown. {error.reason}")
        return False
    return True
