"""Change the layout of a local topic, whose segments this server stores."""

from dataclasses import replace
from time import monotonic, perf_counter

from django.conf import settings
from django.db import transaction

from scalable import events
from scalable.domain.operations import WRITE_PAUSE, Phase
from scalable.domain.topics import LayoutChange
from scalable.metadata import operations, topics
from scalable.metadata.clock import NOW, milliseconds
from scalable.metadata.operations import OperationLease, OperationRecord
from scalable.metadata.topics import TopicRecord
from scalable.services.operations.phases import Probe, ProbePoint, elapsed_ms, publish_layout, with_phase
from scalable.services.subscriptions.reconcile import reconcile_subscriptions
from scalable.storage.registry import get_storage
from scalable.storage.types import NewStore, SegmentKey

RENEWALS_PER_LEASE = 3


class LocalOperations:
    """The `OperationBackend` of local topics."""

    measures_load_within_segments = True

    def check_plan(self, topic: TopicRecord, plan: LayoutChange) -> None:
        """Every plan that the layout allows is possible."""

    def admit(self, topic: TopicRecord, plan: LayoutChange) -> None:
        topics.reserve(topic, topic.layout.reserve(plan))

    def commit(self, operation: OperationRecord, lease: OperationLease, probe: Probe) -> OperationRecord:
        """One transaction creates the children and their cursors, writes the layout and seals the parents."""
        started_at = perf_counter()
        renewal = _LeaseRenewal(lease)
        probe(Phase.COMMITTED, ProbePoint.BEFORE_EFFECT)

        with transaction.atomic():
            # The lock also prevents new subscriptions, which would have no cursors in the children.
            topic = topics.lock_incarnation(operation.incarnation)
            fetch_now = NOW.defer()
            _create_children(operation)
            renewal.renew_if_due()

            layout = topic.layout.apply(operation.plan, milliseconds(fetch_now()))
            revision = topics.write_layout_change(
                topic, layout, kind=operation.kind, started_at_ms=operation.created_at_ms
            )
            probe(Phase.COMMITTED, ProbePoint.AFTER_EFFECT)

            operation = with_phase(replace(operation, epoch=layout.epoch), Phase.COMMITTED, started_at)
            operations.advance(lease, operation, seconds=settings.SCALABLE_OPERATION_LEASE_SECONDS)
            publish_layout(operation, revision)

            # Seal last, because the parents' producers block from here until the commit.
            paused_at = perf_counter()
            _seal_parents(operation, renewal)

        # These durations are known only after the commit, so the next phase saves them.
        timings = {Phase.COMMITTED.value: elapsed_ms(started_at), WRITE_PAUSE: elapsed_ms(paused_at)}
        return replace(operation, timings={**operation.timings, **timings})

    def reassign_consumers(self, incarnation: int) -> None:
        reconcile_subscriptions(topic_id=incarnation)


class _LeaseRenewal:
    def __init__(self, lease: OperationLease) -> None:
        self._lease = lease
        self._renewed_at = monotonic()

    def renew_if_due(self) -> None:
        """The write locks the operation, which prevents a takeover until the commit."""
        seconds = settings.SCALABLE_OPERATION_LEASE_SECONDS
        if monotonic() - self._renewed_at > seconds / RENEWALS_PER_LEASE:
            operations.renew(self._lease, seconds=seconds)
            self._renewed_at = monotonic()


def _create_children(operation: OperationRecord) -> None:
    subscriptions = topics.list_subscription_names(operation.incarnation)
    stores = [
        NewStore(child.segment_id, child.hash_range, subscriptions) for child in operation.plan.children
    ]
    get_storage().create(incarnation=operation.incarnation, stores=stores)


def _seal_parents(operation: OperationRecord, renewal: _LeaseRenewal) -> None:
    """Seal the parents in lock order."""
    storage = get_storage()
    for parent_id in sorted(operation.plan.parent_ids):
        storage.terminate(SegmentKey(operation.incarnation, parent_id))
        events.publish(events.SegmentTerminated(operation.incarnation, parent_id))
        renewal.renew_if_due()
