"""Remove the mirrors of the topics that a cluster's settings no longer include, or of a whole cluster.

To manage a topic, this server replaced the topic's own autoscale policy in Pulsar, its *override*. That must
be restored first, so a managed topic's mirror stays for as long as Pulsar is down.
"""

from collections.abc import Iterable
from dataclasses import replace
from time import monotonic

from django.db import transaction

from scalable.domain.attached.topics import ACTOR, Attachment, tenant_prefix
from scalable.metadata import attached
from scalable.metadata.attached import PollLease
from scalable.pulsar import scalable_topics
from scalable.pulsar.admin import PulsarAdmin
from scalable.services.attached import mirror
from scalable.services.attached.handover import abandon, hand_back
from scalable.services.attached.poll import Poll
from scalable.services.webhooks.lifecycle import delete_webhooks_of_tenants


def detach_topics(poll: Poll, admin: PulsarAdmin, names: Iterable[str], *, deadline: float) -> None:
    """Work until the monotonic `deadline`. The next poll goes on. Raises LeaseLost."""
    for name in names:
        if monotonic() > deadline:
            break
        with poll.marking_stale_on_error([name]):
            _detach_topic(admin, poll.lease, poll.mirrors[name])


def _detach_topic(admin: PulsarAdmin, lease: PollLease, attachment: Attachment) -> None:
    if attachment.override_saved:
        remote = scalable_topics.read_topic(admin, attachment.remote_name)
        if remote and mirror.is_mirror_of(attachment, remote):
            hand_back(admin, lease, attachment, remote)
    # The override is restored, or its topic is gone, so the audit log need not report it.
    abandon(lease, replace(attachment, override_saved=False))


def finish_detaching(lease: PollLease) -> bool:
    """Delete the mirrors that need not wait for Pulsar. Return whether the cluster is now deleted."""
    for attachment in attached.list_mirrors(lease.cluster):
        if not attachment.override_saved or (lease.forced and attachment.error):
            abandon(lease, attachment)

    if attached.list_mirrors(lease.cluster):
        return False
    mirror.delete_empty_namespaces(lease, keep=())

    with transaction.atomic():
        lease.delete()  # The lease is part of the cluster's row.
        # The webhooks would otherwise report on whichever cluster gets this name next.
        delete_webhooks_of_tenants(prefix=tenant_prefix(lease.cluster), actor=ACTOR)
    return True
