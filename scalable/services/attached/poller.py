"""Poll attached clusters. No transaction is open during a request to Pulsar."""

import logging
from collections.abc import Collection, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import chain, islice
from time import monotonic
from typing import NamedTuple

from django.conf import settings
from django.db import connections

from scalable.domain.attached import MAX_DIRECT_TOPICS, MAX_TOPICS, Attachment, RemoteStats
from scalable.domain.errors import LeaseLost, PulsarRefused, PulsarUnavailable, ScalableError
from scalable.domain.names import TopicName
from scalable.metadata import attached
from scalable.metadata.attached import PollLease
from scalable.metadata.clock import database_now, milliseconds
from scalable.pulsar import scalable_topics
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.all_brokers import locate_brokers
from scalable.pulsar.broker_stats import BrokerStats, read_broker_stats
from scalable.pulsar.scalable_topics import RemoteTopic
from scalable.pulsar.versions import read_versions
from scalable.services.attached import mirror
from scalable.services.attached.clusters import MAX_CLUSTERS
from scalable.services.attached.handover import abandon, hand_back, take_over
from scalable.services.attached.holds import release_hold
from scalable.services.attached.inspection import inspect_segments
from scalable.services.attached.observations import Reading, record_readings
from scalable.services.attached.obstacles import check_retention, record_versions
from scalable.services.attached.planning import plan_poll

logger = logging.getLogger(__name__)

WORK_SECONDS = 8.0
"""A poll reads no further topic after this time, but gives the topics at least half of it."""
LISTING_SECONDS = 20.0
THREADS = 4
"""The requests for lists and topics that a poll has under way at once."""
LEASING_SECONDS = 1.0


def poll_due_clusters() -> None:
    """Poll the due clusters at once. While a slow one lasts, the others keep their intervals."""
    with ThreadPoolExecutor(MAX_CLUSTERS, "pulsar-poller") as threads:

        def start_due_polls() -> list[Future[None]]:
            leases = attached.lease_due_cluster(interval_seconds=settings.SCALABLE_ATTACHED_POLL_SECONDS)
            return [threads.submit(_poll_in_thread, lease) for lease in leases]

        first_polls = start_due_polls()
        later_polls = []
        while wait(first_polls, LEASING_SECONDS).not_done:
            later_polls += start_due_polls()

    for poll in (*first_polls, *later_polls):
        poll.result()


def _poll_in_thread(lease: PollLease) -> None:
    try:
        poll_cluster(lease)
    finally:
        connections.close_all()


def poll_cluster(lease: PollLease) -> None:
    """Poll one cluster and release its lease. Pulsar's errors are stored instead of raised."""
    try:
        _Poll(lease).run()
    except LeaseLost as error:
        logger.info("Another worker now polls Pulsar cluster %s: %s", lease.cluster, error)


class _Answer(NamedTuple):
    """Pulsar's responses about one topic. Its layout and its override are of use even without its stats."""

    remote: RemoteTopic
    stats: RemoteStats | ScalableError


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


class _Poll:
    """One poll of a cluster. All names of topics are those in Pulsar."""

    def __init__(self, lease: PollLease) -> None:
        self.lease = lease
        self.at_ms = milliseconds(database_now())
        self.started_at = monotonic()
        self.mirrors = {
            str(attachment.remote_name): attachment for attachment in attached.list_mirrors(lease.cluster)
        }
        self.brokers = BrokerStats()
        self.threads = ThreadPoolExecutor(THREADS, "pulsar-topic")
        self.readings: list[Reading] = []
        self.problems: list[str] = []
        self.topic_limit: int | None = None
        self.omitted_topics = 0

    def run(self) -> None:
        reachable = False
        with (
            self._recording_errors(list(self.mirrors)),
            PulsarAdmin(attached.read_config(self.lease.cluster)) as admin,
        ):
            try:
                self._poll_topics(admin)
            finally:
                self.threads.shutdown(wait=False, cancel_futures=True)

            reachable = not self.lease.detaching
            if reachable and (error := inspect_segments(admin, self.lease)):
                self.problems.append(error)

        if self.lease.detaching and self._finish_detaching():
            return

        attached.release_lease(
            self.lease,
            reachable=reachable,
            error=min(self.problems, default=None),
            topic_limit=self.topic_limit,
            omitted_topics=self.omitted_topics,
        )

    def _poll_topics(self, admin: PulsarAdmin) -> None:
        namespaces, listed = self._list_topics(admin)
        if not self.lease.detaching:
            self._ask_brokers(admin, namespaces)

        wanted = {
            name: attachment for name, attachment in self.mirrors.items() if self._is_wanted(attachment)
        }
        plan = plan_poll(wanted, self.brokers, listed=listed, new_names=self._admit(listed), at_ms=self.at_ms)

        # The topics that need no request go first, so that no request can delay them.
        reserve = {name: plan.reported.pop(name) for name in plan.direct if name in plan.reported}
        attached.confirm_resting(self.lease, plan.resting, at_ms=self.at_ms)
        record_readings(self.lease, list(plan.reported.values()), at_ms=self.at_ms)

        deadline = max(self.started_at + WORK_SECONDS, monotonic() + WORK_SECONDS / 2)
        answered, hanging = self._read_topics(admin, plan.direct, deadline)

        # A topic that keeps hanging must go stale. It counts as just read, so no report renews its backlog.
        covered = reserve.keys() - answered - hanging
        self.readings += [reserve[name] for name in covered]
        record_readings(self.lease, self.readings, at_ms=self.at_ms)
        self._report_unread(set(plan.direct) - answered - covered)

        self._release_topics(admin, self.mirrors.keys() - wanted.keys() - set(plan.direct))
        mirror.delete_empty_namespaces(self.lease, keep=namespaces)

    def _ask_brokers(self, admin: PulsarAdmin, namespaces: list[str]) -> None:
        urls = locate_brokers(admin)
        versions = self.threads.submit(read_versions, admin, urls, namespaces)
        self.brokers = read_broker_stats(admin, urls)
        with suppress(PulsarUnavailable):  # The last versions stay. A layout change asks for them again.
            record_versions(self.lease.cluster, versions.result())

    # Finding the topics

    def _list_topics(self, admin: PulsarAdmin) -> tuple[list[str], set[str]]:
        """Return the selected namespaces, and their topics."""
        if self.lease.detaching:
            return [], set()

        deadline = monotonic() + LISTING_SECONDS
        try:
            namespaces = self.lease.namespaces
            if not namespaces:
                tenants = scalable_topics.list_tenants(admin)
                lists = self.threads.map(
                    partial(scalable_topics.list_namespaces, admin), tenants, timeout=deadline - monotonic()
                )
                namespaces = list(chain.from_iterable(lists))

            lists = self.threads.map(
                partial(scalable_topics.list_topics, admin), namespaces, timeout=deadline - monotonic()
            )
            return namespaces, set(chain.from_iterable(lists))
        except TimeoutError:
            raise PulsarUnavailable(
                problem="listing its topics took too long; select fewer namespaces"
            ) from None

    def _admit(self, listed: set[str]) -> list[str]:
        """Return the topics without a mirror for which there is room."""
        self.topic_limit = MAX_TOPICS if self.brokers.answered else min(MAX_TOPICS, MAX_DIRECT_TOPICS)
        new_names = sorted(listed - self.mirrors.keys())
        room = max(0, self.topic_limit - len(self.mirrors))

        self.omitted_topics = len(new_names[room:])
        if self.omitted_topics:
            shown = len(listed) - self.omitted_topics
            problem = f"Only {shown:,} of {len(listed):,} topics are shown. Select fewer namespaces."
            if self.topic_limit < MAX_TOPICS:
                problem += (
                    f" The limit is {MAX_TOPICS:,} if the token is a Pulsar superuser's, and the workers can"
                    " reach the brokers."
                )
            self.problems.append(problem)
        return new_names[:room]

    def _is_wanted(self, attachment: Attachment) -> bool:
        name, selected = attachment.remote_name, self.lease.namespaces
        is_excluded = bool(selected) and f"{name.tenant}/{name.namespace}" not in selected
        return not (self.lease.detaching or is_excluded)

    # Reading topics on their own

    def _read_topics(
        self, admin: PulsarAdmin, names: Iterable[str], deadline: float
    ) -> tuple[set[str], set[str]]:
        """Read topics until the deadline. Return those with a response or an error, and those that hang."""
        waiting = iter(names)
        requests: dict[Future[_Answer | None], str] = {}
        answered = set()
        while monotonic() < deadline:
            for name in islice(waiting, THREADS - len(requests)):
                requests[self.threads.submit(_ask_about, admin, name)] = name
            if not requests:
                break

            for request in wait(requests, deadline - monotonic(), FIRST_COMPLETED).done:
                name = requests.pop(request)
                answered.add(name)
                with self._recording_errors([name]):
                    self._apply_answer(admin, name, request.result())

        # A topic that fails or hangs goes to the back of the line too.
        hanging = set(requests.values())
        tried = self.mirrors.keys() & (answered | hanging)
        attached.mark_read(self.lease, [self.mirrors[name].incarnation for name in tried], at_ms=self.at_ms)
        return answered, hanging

    def _apply_answer(self, admin: PulsarAdmin, name: str, answer: _Answer | None) -> None:
        attachment = self.mirrors.get(name)
        if attachment and not (answer and mirror.is_mirror_of(attachment, answer.remote)):
            mirror.delete_mirror(self.lease, attachment)
            del self.mirrors[name]
            attachment = None
        if answer is None:
            return

        remote, stats = answer
        if attachment is None:
            attachment = self.mirrors[name] = mirror.create_mirror(self.lease, TopicName.parse(name), remote)
        else:
            mirror.update_mirror(attachment, remote)
            attachment = attached.read_mirror(attachment.incarnation)  # The mode may have changed meanwhile.

        if attachment.mode != "manage":
            hand_back(admin, self.lease, attachment, remote)
        attachment = check_retention(admin, attachment)
        # Despite an obstacle, Pulsar's autoscaler stays off once it is off: its changes would be as unsafe.
        if attachment.mode == "manage" and (attachment.override_saved or not attachment.obstacle):
            take_over(admin, self.lease, attachment, remote)

        if isinstance(stats, ScalableError):
            raise stats
        if stats.is_complete:
            stats = release_hold(admin, self.lease, attachment, stats)
        if not stats.is_complete:
            raise PulsarUnavailable(
                problem=f"its stats of {name} lack segments, as they do after a broker fails"
            )

        last = attached.read_observation(attachment.incarnation)
        report = self.brokers.find(name)
        self.readings.append(
            Reading(attachment, last, stats, report.counters if report else {}, is_direct=True)
        )

    def _report_unread(self, names: Collection[str]) -> None:
        if any(self.mirrors[name].stale for name in names if name in self.mirrors):
            self.problems.append("Pulsar responded too slowly for all topics to be polled.")
        elif new_count := sum(name not in self.mirrors for name in names):
            self.problems.append(f"The next polls will add {new_count:,} more of its topics.")

    # Releasing topics

    def _release_topics(self, admin: PulsarAdmin, names: Iterable[str]) -> None:
        deadline = monotonic() + WORK_SECONDS
        for name in names:
            if monotonic() > deadline:
                break
            with self._recording_errors([name]):
                self._release_topic(admin, self.mirrors[name])

    def _release_topic(self, admin: PulsarAdmin, attachment: Attachment) -> None:
        if attachment.override_saved:
            remote = scalable_topics.read_topic(admin, attachment.remote_name)
            if remote and mirror.is_mirror_of(attachment, remote):
                hand_back(admin, self.lease, attachment, remote)
        abandon(self.lease, replace(attachment, override_saved=False))

    def _finish_detaching(self) -> bool:
        """Delete the mirrors that need not wait for Pulsar. Return whether the cluster is now deleted."""
        for attachment in attached.list_mirrors(self.lease.cluster):
            if not attachment.override_saved or (self.lease.forced and attachment.error):
                abandon(self.lease, attachment)

        if attached.list_mirrors(self.lease.cluster):
            return False
        mirror.delete_empty_namespaces(self.lease, keep=())
        self.lease.delete()
        return True

    @contextmanager
    def _recording_errors(self, names: Collection[str]) -> Iterator[None]:
        """Catch an error, and mark these topics as stale."""
        try:
            yield
        except LeaseLost:
            raise
        except ScalableError as error:
            self._record_error(names, error.reason)
        except Exception:
            logger.exception("Could not poll Pulsar cluster %s", self.lease.cluster)
            self._record_error(names, "The poll failed. See the worker log for details.")

    def _record_error(self, names: Collection[str], reason: str) -> None:
        self.problems.append(reason)
        if attachments := [self.mirrors[name] for name in self.mirrors.keys() & names]:
            mirror.mark_stale(self.lease, attachments, reason)
