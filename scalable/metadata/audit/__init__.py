"""Queries for the audit log and idempotency keys."""
