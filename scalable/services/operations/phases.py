"""Time the phases of an operation, announce them, and let tests observe them."""

from collections.abc import Callable
from dataclasses import replace
from enum import StrEnum
from time import perf_counter

from scalable import events
from scalable.domain.operations import Phase
from scalable.metadata.operations import OperationRecord


class ProbePoint(StrEnum):
    """A point within a phase at which tests and benchmarks can observe or interrupt the worker."""

    BEFORE_EFFECT = "before-effect"
    AFTER_EFFECT = "after-effect"
    AFTER_RECORDING = "after-recording"


Probe = Callable[[Phase, ProbePoint], None]


def publish_operation(operation: OperationRecord, *, has_ended: bool) -> None:
    """Notify watchers and waiting requests that an operation has changed."""
    events.publish(events.OperationChanged(operation.operation_id, operation.incarnation, has_ended))


def publish_layout(operation: OperationRecord, revision: int) -> None:
    publish_operation(operation, has_ended=False)
    events.publish(events.TopicChanged(operation.incarnation, str(operation.topic), revision))


def elapsed_ms(started_at: float) -> float:
    return round((perf_counter() - started_at) * 1000, 3)


def with_phase(operation: OperationRecord, phase: Phase, started_at: float) -> OperationRecord:
    return replace(operation, phase=phase, timings={**operation.timings, phase.value: elapsed_ms(started_at)})
