"""Make an operation's layout change in Pulsar.

Pulsar's change cannot be part of a database transaction, and repeating it fails. Every attempt therefore
starts by reading Pulsar's layout.
"""

from dataclasses import replace

from django.conf import settings

from scalable.domain.attached.control import Attachment, is_disabled
from scalable.domain.attached.layouts import find_result
from scalable.domain.errors import PulsarUnavailable, TopicDeleted
from scalable.metadata.attached import clusters, mirrors
from scalable.metadata.topics import operations
from scalable.metadata.topics.operations import OperationLease, OperationRecord
from scalable.pulsar import scalable_topics
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.scalable_topics import RemoteTopic
from scalable.services.attached import mirror


def apply_in_pulsar(operation: OperationRecord, lease: OperationLease) -> OperationRecord:
    """Ensure that Pulsar and the mirror have the change. Return the operation with its children and epoch.

    Raises LeaseLost, TopicDeleted, TopicNotManaged, SegmentNotFound, SegmentNotActive, PulsarUnavailable or
    PulsarRefused.
    """
    attachment = mirrors.read(operation.incarnation)
    with PulsarAdmin(clusters.read_config(attachment.cluster)) as admin:
        remote = _read(admin, attachment)
        layout = mirror.update_mirror(attachment, remote)
        if find_result(operation.plan, layout) is None:
            for parent_id in operation.plan.parent_ids:
                layout.get_active(parent_id)
            # Pulsar's response is newer than the last poll.
            latest = mirrors.read(operation.incarnation)
            replace(latest, stale=False, autoscaler_off=is_disabled(remote.override)).check_managed()
            operations.renew(lease, seconds=settings.SCALABLE_OPERATION_LEASE_SECONDS)
            scalable_topics.change_layout(admin, attachment.remote_name, operation.plan)
            layout = mirror.update_mirror(attachment, _read(admin, attachment))
    result = find_result(operation.plan, layout)
    if result is None:
        raise PulsarUnavailable(problem="its layout does not show the accepted change yet")
    return replace(operation, plan=result, epoch=layout.get(result.child_ids[0]).created_epoch)


def _read(admin: PulsarAdmin, attachment: Attachment) -> RemoteTopic:
    remote = scalable_topics.read_topic(admin, attachment.remote_name)
    if remote is None or not mirror.is_mirror_of(attachment, remote):
        raise TopicDeleted(topic=str(attachment.remote_name))
    return remote
