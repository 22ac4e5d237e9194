"""Poll attached clusters. No transaction is open during a request to Pulsar."""

import logging
import random
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from time import monotonic

from django.conf import settings
from django.db import connections

from scalable.domain.attached.control import Attachment
from scalable.domain.errors import LeaseLost, PulsarUnavailable, ScalableError, TopicNotFound
from scalable.domain.names import TopicName
from scalable.metadata.attached import clusters, mirrors
from scalable.metadata.attached.clusters import PollLease
from scalable.metadata.clock import database_now, milliseconds
from scalable.pulsar import scalable_topics
from scalable.pulsar.admin import PulsarAdmin
from scalable.services.attached import handover, mirror, sampling
from scalable.wire.samples import Sample

logger = logging.getLogger(__name__)

MAX_TOPICS = 500
WORK_SECONDS = 20.0
"""A poll starts on no further topic after this time."""


def poll_due_clusters() -> None:
    """Poll the due clusters concurrently, so that an unreachable one does not make the others stale."""
    if leases := clusters.lease_due(interval_seconds=settings.SCALABLE_ATTACHED_POLL_SECONDS):
        with ThreadPoolExecutor(len(leases), "pulsar-poller") as threads:
            list(threads.map(_poll_in_thread, leases))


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


class _Poll:
    def __init__(self, lease: PollLease) -> None:
        self.lease = lease
        self.at_ms = milliseconds(database_now())
        self.deadline = monotonic() + WORK_SECONDS
        self.known = {str(each.remote_name): each for each in mirrors.list_for_cluster(lease.cluster)}
        self.samples: list[Sample] = []
        self.problems: list[str] = []

    def run(self) -> None:
        reachable = False
        with (
            self._recording_errors(list(self.known)),
            PulsarAdmin(clusters.read_config(self.lease.cluster)) as admin,
        ):
            self._poll_topics(admin)
            reachable = not self.lease.detaching
        if self.lease.detaching and self._finish_detaching():
            return
        sampling.publish_samples(self.lease, self.samples, at_ms=self.at_ms)
        clusters.release(self.lease, reachable=reachable, error=min(self.problems, default=None))

    def _poll_topics(self, admin: PulsarAdmin) -> None:
        namespaces = self._list_namespaces(admin)
        listed = {
            name for each in self._in_time(namespaces) for name in scalable_topics.list_topics(admin, each)
        }
        new, capacity = sorted(listed - self.known.keys()), max(0, MAX_TOPICS - len(self.known))
        if len(new) > capacity:
            self.problems.append(
                f"Only {MAX_TOPICS} of {len(listed)} topics are shown. Select fewer namespaces."
            )
        # A known topic is polled even if it is not listed, because only its own response proves a deletion.
        names = [*self.known, *new[:capacity]]
        random.shuffle(names)  # A slow topic must not always use up the time of the same others.
        for name in names:
            if monotonic() > self.deadline:
                self.problems.append("Pulsar responded too slowly for all topics to be polled.")
                break
            with self._recording_errors([name]):
                self._poll_topic(admin, TopicName.parse(name))
        mirror.delete_empty_namespaces(self.lease, keep=namespaces)

    def _list_namespaces(self, admin: PulsarAdmin) -> list[str]:
        if self.lease.detaching:
            return []
        return self.lease.namespaces or [
            namespace
            for tenant in self._in_time(scalable_topics.list_tenants(admin))
            for namespace in scalable_topics.list_namespaces(admin, tenant)
        ]

    def _in_time(self, names: Collection[str]) -> Iterator[str]:
        for name in names:
            if monotonic() > self.deadline:
                raise PulsarUnavailable(problem="listing its topics took too long; select fewer namespaces")
            yield name

    def _poll_topic(self, admin: PulsarAdmin, name: TopicName) -> None:
        attachment, selected = self.known.get(str(name)), self.lease.namespaces
        is_excluded = bool(selected) and f"{name.tenant}/{name.namespace}" not in selected
        if attachment and (self.lease.detaching or is_excluded):
            self._release_topic(admin, attachment)
            return
        remote = scalable_topics.read_topic(admin, name)
        if attachment and not (remote and mirror.is_mirror_of(attachment, remote)):
            mirror.delete_mirror(self.lease, attachment)
            attachment = None
        if remote is None:
            return
        if attachment is None:
            attachment = self.known[str(name)] = mirror.create_mirror(self.lease, name, remote)
        mirror.update_mirror(attachment, remote)
        attachment = mirrors.read(attachment.incarnation)  # The mode may have changed during this poll.
        transfer = handover.take_over if attachment.mode == "manage" else handover.hand_back
        transfer(admin, self.lease, attachment, remote)
        stats = scalable_topics.read_stats(admin, name)
        self.samples += sampling.record_stats(self.lease, attachment.incarnation, stats, at_ms=self.at_ms)

    def _release_topic(self, admin: PulsarAdmin, attachment: Attachment) -> None:
        if attachment.override_saved:
            remote = scalable_topics.read_topic(admin, attachment.remote_name)
            if remote and mirror.is_mirror_of(attachment, remote):
                handover.hand_back(admin, self.lease, attachment, remote)
        mirror.delete_mirror(self.lease, attachment)

    def _finish_detaching(self) -> bool:
        """Delete the mirrors that need not wait for Pulsar. Return whether the cluster is now deleted."""
        for attachment in mirrors.list_for_cluster(self.lease.cluster):
            if not attachment.override_saved:
                mirror.delete_mirror(self.lease, attachment)
            elif self.lease.forced and attachment.error:
                handover.abandon(self.lease, attachment)
        if mirrors.list_for_cluster(self.lease.cluster):
            return False
        mirror.delete_empty_namespaces(self.lease, keep=())
        clusters.delete(self.lease)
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
        for name in self.known.keys() & names:
            with suppress(TopicNotFound):
                mirror.mark_stale(self.lease, self.known[name], reason)
