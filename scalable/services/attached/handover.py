"""Take over a topic's autoscaling from Pulsar, and hand it back.

A managed topic has an override that turns Pulsar's autoscaler off. The override is saved before Pulsar is
changed, and discarded only after Pulsar has it back. The next poll can therefore repeat any step after a
crash or a lost response.
"""

from typing import Any

from django.db import transaction

from scalable.domain.attached.topics import (
    ACTOR,
    Attachment,
    Override,
    disable_autoscaler,
    is_disabled,
    local_name,
    restore_autoscaler,
)
from scalable.domain.errors import AttachmentConflict
from scalable.metadata import attached, topics
from scalable.metadata.attached import PollLease
from scalable.pulsar import scalable_topics
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.scalable_topics import RemoteTopic
from scalable.services import audit
from scalable.services.attached import mirror


def take_over(admin: PulsarAdmin, lease: PollLease, attachment: Attachment, remote: RemoteTopic) -> None:
    """Ensure that Pulsar's autoscaler is off, even if an operator has turned it on again.

    Raises LeaseLost, AttachmentConflict, PulsarUnavailable or PulsarRefused.
    """
    if attachment.autoscaler_off and is_disabled(remote.override):
        return

    original = remote.override
    if attachment.override_saved:
        original = restore_autoscaler(remote.override, attachment.saved_override)

    with transaction.atomic():
        _check_sole_manager(attachment, remote)
        _write_override(lease, attachment, override_saved=True, saved_override=original, autoscaler_off=False)
        # An attempt that only repeats a failed one has been audited already.
        if (
            not attachment.override_saved
            or attachment.autoscaler_off
            or original != attachment.saved_override
        ):
            audit.record("pulsar.take_over", **_audit_fields(attachment, original))

    scalable_topics.write_override(admin, attachment.remote_name, disable_autoscaler(original))
    _write_override(lease, attachment, autoscaler_off=True)


def hand_back(admin: PulsarAdmin, lease: PollLease, attachment: Attachment, remote: RemoteTopic) -> None:
    """Restore the saved override, if there is one. Raises LeaseLost, PulsarUnavailable or PulsarRefused."""
    if not attachment.override_saved:
        return

    original = restore_autoscaler(remote.override, attachment.saved_override)
    _write_override(lease, attachment, autoscaler_off=False)
    # Pulsar may never have accepted the takeover, for example from a token that can only read.
    if attachment.autoscaler_off or original != remote.override:
        scalable_topics.write_override(admin, attachment.remote_name, original)

    with transaction.atomic():
        _write_override(lease, attachment, override_saved=False, saved_override=None)
        audit.record("pulsar.hand_back", **_audit_fields(attachment, original))


@transaction.atomic
def abandon(lease: PollLease, attachment: Attachment) -> None:
    """Delete a mirror. If its override or its hold stays in Pulsar, tell an operator in the audit log."""
    left: dict[str, Any] = {}
    if attachment.override_saved:
        left["pulsarOverride"] = attachment.saved_override
    if attachment.hold:
        left["hold"] = attachment.hold

    mirror.delete_mirror(lease, attachment)
    if left:
        name = local_name(attachment.cluster, attachment.remote_name)
        audit.record("pulsar.abandon", name, actor=ACTOR, before=left)


def _check_sole_manager(attachment: Attachment, remote: RemoteTopic) -> None:
    """A cluster can be attached under two URLs. A second manager would save the first one's override."""
    attached.lock_settings()
    for other in attached.list_managed_namesakes(attachment.remote_name):
        if other.cluster != attachment.cluster and mirror.is_mirror_of(other, remote):
            problem = f"the topic is already managed as part of {other.cluster}"
            raise AttachmentConflict(cluster=attachment.cluster, problem=problem)


@transaction.atomic
def _write_override(lease: PollLease, attachment: Attachment, **columns: Any) -> None:
    attached.renew_lease(lease)
    topics.lock_row(attachment.incarnation)
    attached.update_mirror(attachment.incarnation, **columns)
    mirror.publish_changes([attachment])


def _audit_fields(attachment: Attachment, override: Override) -> dict[str, Any]:
    name = local_name(attachment.cluster, attachment.remote_name)
    return {"target": name, "actor": ACTOR, "before": {"pulsarOverride": override}}
