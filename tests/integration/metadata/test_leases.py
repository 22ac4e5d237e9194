"""Only the latest holder of a lease can use its row."""

from collections.abc import Callable

import pytest

from scalable.domain.errors import LeaseLost
from scalable.metadata import attached
from scalable.metadata.attached import PollLease
from scalable.models import AttachedCluster

pytestmark = pytest.mark.core

USES: dict[str, Callable[[PollLease], object]] = {
    "read": PollLease.read,
    "renew": attached.renew_lease,
    "release": lambda lease: attached.release_lease(
        lease, reachable=False, error="late", topic_limit=None, omitted_topics=0
    ),
    "delete": PollLease.delete,
}


@pytest.mark.django_db
@pytest.mark.parametrize("use", USES)
def test_lost_lease_raises_and_changes_nothing(use: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attached, "LEASE_SECONDS", 0)
    attached.insert_cluster("east", admin_url="http://127.0.0.1", mode="observe")
    (lost,) = attached.lease_due_cluster(interval_seconds=0)
    (latest,) = attached.lease_due_cluster(interval_seconds=0)
    before = AttachedCluster.objects.values().get()
    with pytest.raises(LeaseLost):
        USES[use](lost)
    assert AttachedCluster.objects.values().get() == before
    USES[use](latest)
    assert AttachedCluster.objects.exists() == (use != "delete")
