"""Helpers for tests of attached Pulsar clusters."""

from scalable.metadata.attached import clusters
from scalable.services.attached.poller import poll_cluster


def poll() -> None:
    """Poll every cluster once, in this thread."""
    for lease in clusters.lease_due(interval_seconds=0):
        poll_cluster(lease)
