"""The audit log and idempotency keys."""
