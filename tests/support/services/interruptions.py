"""Interrupt an operation at a chosen point and check the topic afterwards."""

from collections.abc import Callable

from scalable.domain.operations import Phase
from scalable.models import Operation
from scalable.services.operations.executor import drive_operation
from scalable.services.operations.phases import Probe, ProbePoint
from scalable.services.operations.requests import OperationRecord
from scalable.services.topics.lifecycle import TopicRecord
from tests.support.topology import append_everywhere, read_all, read_layout, store_ids


class Crash(BaseException):
    """A simulated process crash. It bypasses `except Exception` handlers."""


def at(phase: Phase, point: ProbePoint, act: Callable[[], object]) -> Probe:
    """Return a probe that calls `act` once at the given point."""
    done: list[bool] = []

    def probe(*location: object) -> None:
        if location == (phase, point) and not done:
            done.append(True)
            act()

    return probe


def crash() -> None:
    raise Crash


def expire_lease(operation: OperationRecord) -> None:
    Operation.objects.filter(pk=operation.operation_id).update(lease_expires_at="2000-01-01T00:00:00Z")


def interrupted(
    operation: OperationRecord, phase: Phase, point: ProbePoint, act: Callable[[], object]
) -> None:
    probe = at(phase, point, act)
    drive_operation(operation_id=operation.operation_id, runner="first", probe=probe)


def assert_consistent(topic: TopicRecord, messages: set[str]) -> None:
    """Check that the layout is valid and writable, its stores match, and each message exists once."""
    layout = read_layout(topic)
    messages |= append_everywhere(topic, f"at the end of epoch {layout.epoch}")
    assert store_ids(topic) == set(layout.segments)
    assert sorted(read_all(topic)) == sorted(messages)
