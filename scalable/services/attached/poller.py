"""Poll attached clusters. No transaction is open during a request to Pulsar."""

import logging
from collections.abc import Collection, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import chain, islice
from time import monotonic
from typing import NamedTuple

from django.conf import settings
from django.db import connections, transaction

from scalable.domain.attached import (
    ACTOR,
    MAX_DIRECT_TOPICS,
    MAX_TOPICS,
    Attachment,
    RemoteStats,
    local_name,
    tenant_prefix,
)
from scalable.domain.attached_obstacles import forbids_all_changes
from scalable.domain.errors import InvalidName, LeaseLost, PulsarRefused, PulsarUnavailable, ScalableError
from scalable.domain.names import TopicName
from scalable.domain.untrusted import clean_text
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
from scalable.services.attached.observations import Reading, record_readings, truncate_stats
from scalable.services.attached.obstacles import check_retention, record_versions
from scalable.services.attached.planning import plan_poll
from scalable.services.webhooks.lifecycle import delete_webhooks_of_tenants

logger = logging.getLogger(__name__)

WORK_SECONDS = 8.0
"""A poll reads no further topic after this time, but gives the topics at least half of it."""
LISTING_SECONDS = 20.0
THREADS = 4
"""The requests for lists and topics that a poll has under way at once."""
LEASING_SECONDS = 1.0
MAX_ERROR_LENGTH = 2_000
SEE_LOG = "The poll failed. See the worker log for details."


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
            error=clean_text(min(self.problems), MAX_ERROR_LENGTH) if self.problems else None,
            topic_limit=self.topic_limit,
            omitted_topics=self.omitted_topics,
        )

    def _poll_topics(self, admin: PulsarAdmin) -> None:
        try:
            namespaces, listed = self._list_topics(admin)
        except (PulsarUnavailable, PulsarRefused):
            # A mirror that is no longer selected needs Pulsar only if it has an override to restore.
            deselected = [
                name for name, attachment in self.mirrors.items() if not self._is_wanted(attachment)
            ]
            self._release_topics(
                admin, [name for name in deselected if not self.mirrors[name].override_saved]
            )
            raise

        if not self.lease.detaching:
            self._ask_brokers(admin, namespaces)

        wanted = {
            name: attachment for name, attachment in self.mirrors.items() if self._is_wanted(attachment)
        }
        new_names = self._admit(admin, listed)
        plan = plan_poll(wanted, self.brokers, listed=listed, new_names=new_names, at_ms=self.at_ms)

        # The topics that need no request go first, so that no request can delay them.
        reserve = {name: plan.reported.pop(name) for name in plan.direct if name in plan.reported}
        attached.confirm_resting(self.lease, plan.resting, at_ms=self.at_ms)
        self._record_readings(list(plan.reported.values()))

        deadline = max(self.started_at + WORK_SECONDS, monotonic() + WORK_SECONDS / 2)
        answered, hanging = self._read_topics(admin, plan.direct, deadline)

        # A topic that keeps hanging must go stale. It counts as just read, so no report renews its backlog.
        covered = reserve.keys() - answered - hanging
        self.readings += [reserve[name] for name in covered]
        self._record_readings(self.readings)
        self._report_unread(set(plan.direct) - answered - covered)

        self._release_topics(admin, self.mirrors.keys() - wanted.keys() - set(plan.direct))
        mirror.delete_empty_namespaces(self.lease, keep=namespaces)

    def _ask_brokers(self, admin: PulsarAdmin, namespaces: list[str]) -> None:
        urls = locate_brokers(admin)
        versions = self.threads.submit(read_versions, admin, urls, namespaces)
        self.brokers = read_broker_stats(admin, urls)
        with suppress(PulsarUnavailable):  # The last versions stay. A layout change asks for them again.
            record_versions(self.lease.cluster, versions.result())

        # The rest of this poll goes by the versions that it has just found.
        obstacle = attached.read_access(self.lease.cluster).obstacle
        admin.config = replace(admin.config, may_be_outdated=forbids_all_changes(obstacle))

    def _record_readings(self, readings: Sequence[Reading]) -> None:
        if failed := record_readings(self.lease, readings, at_ms=self.at_ms):
            self._record_error([str(attachment.remote_name) for attachment in failed], SEE_LOG)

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

            return namespaces, self._list_topics_of(admin, namespaces, deadline)
        except TimeoutError:
            raise PulsarUnavailable(
                problem="listing its topics took too long; select fewer namespaces"
            ) from None

    def _list_topics_of(self, admin: PulsarAdmin, namespaces: Sequence[str], deadline: float) -> set[str]:
        """The mirrors of a namespace that cannot be listed are read on their own, like any unlisted ones."""
        requests = [self.threads.submit(scalable_topics.list_topics, admin, name) for name in namespaces]
        listed = set()
        errors = []
        for request in requests:
            try:
                listed.update(request.result(deadline - monotonic()))
            except (PulsarUnavailable, PulsarRefused) as error:
                errors.append(error)

        if errors and len(errors) == len(requests):
            raise errors[0]
        self.problems += [error.reason for error in errors]
        return listed

    def _admit(self, admin: PulsarAdmin, listed: set[str]) -> list[str]:
        """Return the topics without a mirror for which there is room."""
        self.topic_limit = MAX_TOPICS if self.brokers.answered else min(MAX_TOPICS, MAX_DIRECT_TOPICS)
        new_names = [name for name in sorted(listed - self.mirrors.keys()) if self._can_mirror(admin, name)]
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

    def _can_mirror(self, admin: PulsarAdmin, name: str) -> bool:
        try:
            topic = TopicName.parse(name)
            local_name(self.lease.cluster, topic)
            scalable_topics.require_stats(admin, topic)
        except (InvalidName, PulsarUnavailable) as error:
            self.problems.append(f"A topic is not shown. {error.reason}")
            return False
        return True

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
        counters = report.counters if report else {}
        self.readings.append(Reading(attachment, last, truncate_stats(stats), counters, is_direct=True))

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

        with transaction.atomic():
            self.lease.delete()
            # They would otherwise report on whichever cluster gets this name next.
            delete_webhooks_of_tenants(prefix=tenant_prefix(self.lease.cluster), actor=ACTOR)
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
            self._record_error(names, SEE_LOG)

    def _record_error(self, names: Collection[str], reason: str) -> None:
        self.problems.append(reason)
        if attachments := [self.mirrors[name] for name in self.mirrors.keys() & names]:
            mirror.mark_stale(self.lease, attachments, clean_text(reason, MAX_ERROR_LENGTH))
