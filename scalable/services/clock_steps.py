"""Keep all stored waits running after the database's clock was set back. See docs/design/failures.md#clocks.

A wait that began in the future begins again now. Add each new kind of stored wait to this module.
"""

import logging

from django.conf import settings

from scalable.domain.load import REPORTER_LEASE_SECONDS
from scalable.domain.subscriptions.pending import DELAYED
from scalable.metadata import attached, autoscale, clock_steps, in_place_migration
from scalable.metadata.clock_steps import StoredWait
from scalable.services import idempotency
from scalable.services.migration import runner as migrations
from scalable.services.operations import executor
from scalable.services.webhooks import delivery as webhooks
from scalable.storage.postgres.clock import restart_pending_ranges

logger = logging.getLogger(__name__)

CHECK_SECONDS = 2.0
PASS_INTERVAL_SECONDS = 5.0
PASSES_SECONDS = 60.0
"""How long after a step the passes repeat. They find rows that were locked, or written with the old time."""
MAX_RESET_SECONDS = 61.0
"""The longest that the reset of a V5 consumer is put off."""


def check_clock() -> None:
    """Record the database's time. If its clock was set back, restart the stored waits."""
    is_restarting = clock_steps.record_time()
    if not (is_restarting and clock_steps.claim_restart(interval_seconds=PASS_INTERVAL_SECONDS)):
        return

    if step := clock_steps.read_last_step():
        logger.warning("The database's clock was set back by %s. Restarting the stored waits", step.size)
        restart_heartbeats()
        for wait in (*_list_leases(), *_list_timeouts(), *_list_schedules()):
            clock_steps.restart(wait)
        clock_steps.delete_future_watermarks()
        restart_pending_ranges(step=step.size, last_xid=step.last_xid)

    clock_steps.finish_restart(after_seconds=PASSES_SECONDS)


def restart_heartbeats() -> None:
    """Let a dead process time out as usual. This also works on the tables of the previous version."""
    waits = [
        # The starts come first. A process that was last seen before them would count as starting.
        StoredWait.since("scalable_process", "started_at"),
        StoredWait.since("scalable_node", "started_at"),
        StoredWait.since("scalable_node", "heartbeat_at"),
        StoredWait.since("scalable_heartbeat", "seen_at"),
        StoredWait.until(
            "scalable_replicationlink", "lease_expires_at", settings.SCALABLE_REPLICATION_LEASE_SECONDS
        ),
    ]
    for wait in waits:
        clock_steps.restart(wait)


def _list_leases() -> list[StoredWait]:
    is_reserved = "status IS NULL AND NOT is_done"
    operation_seconds = settings.SCALABLE_OPERATION_LEASE_SECONDS
    return [
        StoredWait.until("scalable_producerlease", "expires_at", settings.SCALABLE_NODE_TIMEOUT_SECONDS),
        StoredWait.until(
            "scalable_operation", "lease_expires_at", operation_seconds, "lease_holder IS NOT NULL"
        ),
        StoredWait.until("scalable_topicmigration", "due_at", migrations.LEASE_SECONDS),
        StoredWait.until("scalable_inplacemigration", "due_at", in_place_migration.LEASE_SECONDS),
        StoredWait.until("scalable_webhook", "lease_expires_at", webhooks.LEASE_SECONDS),
        StoredWait.until("scalable_attachedcluster", "lease_expires_at", attached.LEASE_SECONDS),
        StoredWait.until("scalable_reporterlease", "expires_at", REPORTER_LEASE_SECONDS),
        StoredWait.until(
            "scalable_idempotentrequest", "expires_at", idempotency.RESERVATION_SECONDS, is_reserved
        ),
        StoredWait.since("scalable_sparkjob", "seen_at"),
        StoredWait.since("scalable_subscription", "job_seen_at"),
    ]


def _list_timeouts() -> list[StoredWait]:
    """List the timeouts, retries and cooldowns."""
    has_no_delivery_time = f"(key_id < {DELAYED} OR attempt IS NOT NULL)"
    has_failed = "outcome IN ('FAILED', 'ABORTED')"
    return [
        StoredWait("transaction_header", "started_at", ("started_at", "expires_at"), "ended_at IS NULL"),
        StoredWait(
            "scalable_pendingkey", "scheduled_at", ("scheduled_at", "due_at_ms"), has_no_delivery_time
        ),
        StoredWait(
            "scalable_webhookdelivery",
            "greatest(created_at, last_attempt_at)",
            ("created_at", "last_attempt_at", "next_attempt_at"),
            "next_attempt_at IS NOT NULL",
        ),
        StoredWait.since("scalable_operation", "created_at", "outcome IS NULL"),
        StoredWait.until(
            "scalable_operation", "lease_expires_at", executor.MAX_RETRY_SECONDS, "outcome IS NULL"
        ),
        StoredWait("scalable_operation", "finished_at", ("created_at", "finished_at"), has_failed),
        StoredWait.until("scalable_evaluation", "due_at", autoscale.MAX_BACKOFF_SECONDS, "failures > 0"),
        StoredWait.since("scalable_topic", "last_split_at"),
        StoredWait.since("scalable_topic", "last_merge_at"),
        StoredWait.since("scalable_topic", "last_rebucket_at"),
        StoredWait.since("scalable_topicmove", "moved_at"),
        StoredWait.since("scalable_process", "last_restart_at"),
        StoredWait.since("scalable_segmentload", "modified_at"),
        StoredWait.since("scalable_loadwatermark", "resumed_at"),
        StoredWait.since("scalable_subscription", "idle_since"),
        StoredWait.since("scalable_subscription", "paused_at"),
        StoredWait.since("scalable_writepause", "paused_at"),
        StoredWait.since("scalable_ratebooking", "booked_until"),
        StoredWait.since("scalable_ratebooking", "waited_at"),
        StoredWait.until("scalable_consumerregistration", "reset_at", MAX_RESET_SECONDS),
        StoredWait.since("scalable_topictombstone", "deleted_at"),
        StoredWait.since("scalable_topictombstone", "requested_at"),
        StoredWait.since("scalable_resubscription", "closed_at"),
        StoredWait.since("scalable_problem", "found_at_ms"),
        StoredWait.since("scalable_problem", "started_at_ms"),
        StoredWait.since("scalable_problem", "changed_at_ms"),
        StoredWait(
            "scalable_silence", "to_timestamp(created_at_ms / 1000.0)", ("created_at_ms", "ends_at_ms")
        ),
    ]


def _list_schedules() -> list[StoredWait]:
    """List the times at which periodic work was last done, or is next due."""
    return [
        StoredWait.since("scalable_schedule", "last_run_at"),
        StoredWait.since("scalable_schedule", "last_idle_at"),
        StoredWait(
            "scalable_evaluation",
            "coalesce(evaluated_at, not_before)",
            ("evaluated_at", "not_before", "due_at"),
        ),
        StoredWait(
            "scalable_topicstats",
            "to_timestamp(greatest(measured_at_ms, active_at_ms) / 1000.0)",
            ("measured_at_ms", "active_at_ms", "due_at_ms"),
        ),
        StoredWait.since("scalable_segmentload", "as_of_ms"),
        StoredWait.until("scalable_topic", "next_sweep_at", settings.SCALABLE_RETENTION_SWEEP_SECONDS),
        StoredWait.until("scalable_attachedcluster", "next_poll_at", settings.SCALABLE_ATTACHED_POLL_SECONDS),
        StoredWait.since("scalable_attachedcluster", "polled_at"),
        StoredWait.since("scalable_attachedtopic", "polled_at"),
        StoredWait.since("scalable_classicnamespace", "tried_at"),
        StoredWait.since("scalable_classicnamespace", "listed_at"),
        StoredWait.since("scalable_replicationlink", "measured_at"),
        StoredWait.since("scalable_subscriptionreplication", "exchanged_at"),
        StoredWait.since("scalable_subscriptionreplication", "swept_at"),
        StoredWait.since("segment_payload_table", "measured_at"),
        StoredWait.since("segment_payload_table", "sparse_since"),
        StoredWait.since("segment_pulsar_check", "visited_at"),
    ]
