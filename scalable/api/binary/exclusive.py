"""Obtain and keep the lease of an exclusive producer."""

import logging
from collections.abc import Callable

from django.conf import settings
from django.db import Error

from scalable.api.binary.connection import Connection
from scalable.api.binary.names import parse_topic
from scalable.domain.errors import FeatureUnsupported, ScalableError, TopicLeased, Unavailable
from scalable.domain.exclusive_access import AccessMode, Applicant
from scalable.domain.names import segment_suffix
from scalable.metadata.producers import renew
from scalable.node.notifier import notifier, producers_key
from scalable.node.runtime import node
from scalable.pulsar.protocol import commands
from scalable.services import producers
from scalable.services.producers import Ticket

logger = logging.getLogger(__name__)


class ExclusiveAccess:
    """One producer's lease, or its place in the queue for one. See docs/design/pulsar.md."""

    def __init__(
        self, connection: Connection, command: commands.Producer, incarnation: int, name: str
    ) -> None:
        if (mode := command.producer_access_mode) not in set(AccessMode):
            raise FeatureUnsupported(feature=f"the access mode {mode}", remedy="Use another.")

        segment_id = parse_topic(command.topic).segment_id
        # Only the same application gets the segment's children. Its name identifies it, or else its host.
        if segment_id is not None and command.producer_name and command.user_provided_producer_name:
            application = name.removesuffix(segment_suffix(segment_id))
        else:
            application, _, _ = connection.address.rpartition(":")

        epoch = command.topic_epoch if command.HasField("topic_epoch") else None
        self._applicant = Applicant(
            AccessMode(mode), segment_id, connection.subject.role, name, application, epoch
        )

        self._connection = connection
        self._request_id = command.request_id
        self._incarnation = incarnation
        self._watch = notifier.watch(producers_key(incarnation))
        self._ticket: Ticket | None = None

    async def acquire(self, *, is_abandoned: Callable[[], bool]) -> tuple[int, int]:
        """Return the lease's id and epoch, after a wait if the mode allows one. Raises ProducerFenced."""
        with self._watch as watch:
            while not is_abandoned():
                place = self._ticket
                self._ticket = await node.call(
                    producers.acquire, incarnation=self._incarnation, applicant=self._applicant, place=place
                )
                lease_id, epoch, _ = self._ticket
                if epoch is not None:
                    return lease_id, epoch

                if place is None:  # This stops the client's timeout.
                    self._connection.send(
                        commands.ProducerSuccess(
                            request_id=self._request_id,
                            producer_name=self._applicant.name,
                            schema_version=b"",
                            producer_ready=False,
                        )
                    )
                await watch.wait(settings.SCALABLE_NODE_HEARTBEAT_SECONDS)
        raise Unavailable(reference="producer closed while waiting")

    def wake(self) -> None:
        """Make `acquire` check now whether it is abandoned."""
        self._watch.notify(producers_key(self._incarnation))

    async def keep(self, lease_id: int, *, is_storing: Callable[[], bool]) -> None:
        """Renew the lease. Raise TopicLeased if it is lost, but let stored messages get their receipts."""
        with notifier.watch(producers_key(self._incarnation)) as watch:
            while await node.call(renew, lease_id) or is_storing():
                await watch.wait(settings.SCALABLE_NODE_HEARTBEAT_SECONDS)
        raise TopicLeased

    async def release(self) -> None:
        if self._ticket is None:
            return

        try:
            await node.call(
                producers.release,
                incarnation=self._incarnation,
                segment_id=self._applicant.segment_id,
                ticket=self._ticket,
            )
        except (Error, ScalableError) as error:
            logger.info("Could not release the lease of %s. It will expire: %s", self._applicant.name, error)
