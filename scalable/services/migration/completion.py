"""Turn a verified copy into a topic with the source's subscriptions."""

from collections.abc import Sequence
from contextlib import suppress
from itertools import chain

from django.conf import settings
from django.db import transaction

from scalable.domain.errors import PositionInvalid
from scalable.domain.keyspace import FULL_RANGE
from scalable.domain.migration import MigrationState, SubscriptionMode, migrated_layout, source_name
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.cursors import cursor_name
from scalable.domain.topics.layout import Layout
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.topics import migration as metadata
from scalable.metadata.topics.migration import MigrationRecord
from scalable.pulsar.source import Partition, SourceCursor
from scalable.services.audit import log as audit_log
from scalable.services.migration.copying import renew_lease
from scalable.services.subscriptions.lifecycle import create_subscription
from scalable.services.topics.lifecycle import insert_topic
from scalable.storage.base import SegmentKey
from scalable.storage.registry import get_storage
from scalable.utils import log_context

SOURCE_PROPERTY = "migratedFrom"
MAX_ACKNOWLEDGED_RANGES = 10_000
"""Per subscription and partition. The messages of further ranges are delivered again."""


def complete(migration: MigrationRecord, partitions: Sequence[Partition]) -> None:
    """Create the topic and finish the migration in one transaction. The source must be terminated."""
    details, source = migration.details, source_name(migration.source)
    migration.state = MigrationState.COMPLETED
    with transaction.atomic(), log_context.bind(actor=details.actor):
        renew_lease(migration)
        now = database_now()
        now_ms = milliseconds(now)
        initial = Layout.initial(
            details.segments, now_ms, bucket_budget=settings.SCALABLE_ENTRY_BUCKET_BUDGET
        )
        layout = migrated_layout(
            initial, partitions=len(partitions), started_at_ms=migration.created_at_ms, now_ms=now_ms
        )
        insert_topic(
            name=migration.topic,
            layout=layout,
            properties={SOURCE_PROPERTY: source},
            created_at=now,
            incarnation=migration.incarnation,
            actor=details.actor,
        )
        modes = details.subscriptions
        for name, mode in modes.items():
            kind = SubscriptionType.QUEUE if mode == "QUEUE" else SubscriptionType.STREAM
            create_subscription(
                name=migration.topic, subscription=name, kind=kind, key_shared=mode == "KEY_SHARED"
            )
        for index, partition in enumerate(partitions):
            key = SegmentKey(migration.incarnation, index)
            get_storage().terminate(key)
            for name, cursor in partition.cursors.items():
                _copy_cursor(key, name, modes[name], cursor)
        messages = sum(progress.copied_messages for progress in details.partitions)
        audit_log.record(
            "migration.complete", migration.topic, after={"source": source, "messages": messages}
        )


def _copy_cursor(key: SegmentKey, subscription: str, mode: SubscriptionMode, cursor: SourceCursor) -> None:
    """Acknowledge the entries that are completely acknowledged in Pulsar."""
    storage, name = get_storage(), cursor_name(subscription, FULL_RANGE if mode == "KEY_SHARED" else None)
    # A plain STREAM cursor is a single offset.
    ranges = () if mode == "STREAM" else cursor.acknowledged[:MAX_ACKNOWLEDGED_RANGES]
    offsets = metadata.offsets_after(key.incarnation, key.segment_id, chain([cursor.mark_delete], *ranges))
    storage.skip_to(key, subscription=name, position=offsets[cursor.mark_delete])
    with suppress(PositionInvalid):  # The range is too far ahead, so its messages are delivered again.
        for after, last in ranges:
            if offsets[after] < offsets[last]:
                storage.acknowledge_ranges(
                    key, subscription=name, generation=None, ranges=[(offsets[after], offsets[last])]
                )
