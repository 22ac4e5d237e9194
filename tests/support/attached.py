"""Helpers for tests of attached Pulsar clusters."""

from scalable.metadata import attached as attached_metadata
from scalable.services.attached.poller import poll_cluster


def poll() -> None:
    """Poll every cluster once, in this thread."""
    for lease in attached_metadata.lease_due_cluster(interval_seconds=0):
        poll_cluster(lease)
