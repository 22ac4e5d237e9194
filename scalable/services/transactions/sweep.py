"""Abort transactions that can no longer commit, and delete expired records."""

import logging
import time

from django.conf import settings
from django.db import OperationalError

from scalable.services.transactions.lifecycle import force_abort
from scalable.storage.registry import get_storage

logger = logging.getLogger(__name__)

ABORTS_PER_SWEEP = 1_000
ABORT_WORK_SECONDS = 10.0
ROWS_PER_DELETE = 2_000
MAX_DELETES_PER_SWEEP = 100
LOGS_PER_SWEEP = 1_000
LABEL_RETENTION_SECONDS = 90 * 86_400


def abort_failed() -> None:
    """Abort transactions that have timed out, or that use a deleted segment or a reset cursor."""
    deadline = time.monotonic() + ABORT_WORK_SECONDS
    for transaction_id in get_storage().failed_transactions(limit=ABORTS_PER_SWEEP):
        try:
            record = force_abort(transaction_id, reason="conflict")  # Storage recognizes a timeout itself.
        except OperationalError as error:  # One locked subscription must not delay the other transactions.
            logger.warning("Could not abort transaction %s: %s", transaction_id, error)
        else:
            outcome = record.abort_reason or "committed"
            logger.info("Transaction %s of role %s ended: %s", transaction_id, record.owner, outcome)
        if time.monotonic() > deadline:
            return


def delete_expired() -> None:
    """Delete old outcomes and unused labels, and let readers skip deleted participants."""
    storage, age_seconds = get_storage(), settings.SCALABLE_TRANSACTION_RETENTION_SECONDS
    storage.advance_pin_floors(limit=LOGS_PER_SWEEP)
    storage.delete_unused_labels(age_seconds=LABEL_RETENTION_SECONDS, limit=ROWS_PER_DELETE)
    for _ in range(MAX_DELETES_PER_SWEEP):
        if (
            storage.delete_ended_transactions(age_seconds=age_seconds, limit=ROWS_PER_DELETE)
            < ROWS_PER_DELETE
        ):
            return
