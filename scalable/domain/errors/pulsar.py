"""Errors in the communication with an Apache Pulsar cluster."""

from __future__ import annotations

from scalable.domain.errors.base import SKIP_CORRUPT_HINT, ScalableError


class PulsarNotConfigured(ScalableError):
    """The server is not set up for Apache Pulsar: {problem}."""

    code = "pulsar_not_configured"
    hint_template = "Install scalable-topics-server[pulsar] and check the PULSAR_* settings of every process."
    problem: str


class PulsarUnavailable(ScalableError):
    """Apache Pulsar is unavailable: {problem}."""

    code = "pulsar_unavailable"
    hint_template = "Retry after a short delay. If the error persists, check the Pulsar cluster."
    problem: str


class PulsarRefused(ScalableError):
    """Apache Pulsar refused {request} with status {status}: {problem}."""

    code = "pulsar_refused"
    hint_template = "Check that the resource exists in Pulsar and that the Pulsar token may access it."
    request: str
    status: int
    problem: str


class StoredBatchLost(ScalableError):
    """Cannot read {count} messages from offset {offset} of segment {segment_id}: Pulsar {problem}."""

    code = "stored_batch_lost"
    hint_template = f"Restore the entry in Pulsar if you can. {SKIP_CORRUPT_HINT}"
    segment_id: int
    offset: int
    count: int
    problem: str
