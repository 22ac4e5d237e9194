"""What the steps of one poll share. `poller.py` runs those steps."""

import logging
from collections.abc import Collection, Iterator
from contextlib import contextmanager

from scalable.domain.attached.topics import Attachment
from scalable.domain.attached.untrusted import clean_text
from scalable.domain.errors import LeaseLost, ScalableError
from scalable.metadata import attached
from scalable.metadata.attached import PollLease
from scalable.services.attached import mirror

logger = logging.getLogger(__name__)

THREADS = 4
"""The most requests that a poll sends concurrently."""
MAX_ERROR_LENGTH = 2_000
SEE_LOG = "The poll failed. See the worker log for details."


class Poll:
    """One poll of a cluster. All names of topics are those in Pulsar, such as `topic://acme/shop/orders`.

    Attributes:
        mirrors: The cluster's mirrors by name, as they were when the poll began or when it created them.
        errors: What has gone wrong so far. The cluster shows the first in alphabetical order, so that
            its error does not change with the order of the responses.
        topic_limit: How many topics can be mirrored, once the poll has learned that.
        omitted_topics: The number of topics beyond that limit.
    """

    def __init__(self, lease: PollLease, *, at_ms: int) -> None:
        self.lease = lease
        self.at_ms = at_ms
        self.mirrors = {
            str(attachment.remote_name): attachment for attachment in attached.list_mirrors(lease.cluster)
        }
        self.errors: list[str] = []
        self.topic_limit: int | None = None
        self.omitted_topics = 0

    def is_selected(self, attachment: Attachment) -> bool:
        """Return whether the cluster's settings still include a topic."""
        name, namespaces = attachment.remote_name, self.lease.namespaces
        is_excluded = bool(namespaces) and f"{name.tenant}/{name.namespace}" not in namespaces
        return not (self.lease.detaching or is_excluded)

    @contextmanager
    def marking_stale_on_error(self, names: Collection[str]) -> Iterator[None]:
        """Catch an error, so that it affects only these topics."""
        try:
            yield
        except LeaseLost:
            raise
        except ScalableError as error:
            self.mark_stale(names, error.reason)
        except Exception:
            logger.exception("Could not poll Pulsar cluster %s", self.lease.cluster)
            self.mark_stale(names, SEE_LOG)

    def mark_stale(self, names: Collection[str], reason: str) -> None:
        self.errors.append(reason)
        if attachments := [self.mirrors[name] for name in self.mirrors.keys() & names]:
            mirror.mark_stale(self.lease, attachments, clean_text(reason, MAX_ERROR_LENGTH))

    def finish(self, *, is_reachable: bool) -> None:
        """Store the cluster's state, and release its lease."""
        attached.release_lease(
            self.lease,
            reachable=is_reachable,
            error=clean_text(min(self.errors), MAX_ERROR_LENGTH) if self.errors else None,
            topic_limit=self.topic_limit,
            omitted_topics=self.omitted_topics,
        )
