"""What a split, merge or rebucket does differently for a local and for an attached topic."""

from typing import Protocol

from scalable.domain.names import TopicName, is_attached
from scalable.domain.topics import LayoutChange
from scalable.metadata.operations import OperationLease, OperationRecord
from scalable.metadata.topics import TopicRecord
from scalable.services.operations.attached import AttachedOperations
from scalable.services.operations.local import LocalOperations
from scalable.services.operations.phases import Probe


class OperationBackend(Protocol):
    measures_load_within_segments: bool
    """If not, the rollups only divide a segment's load among its parts, and say nothing about its keys."""

    def check_plan(self, topic: TopicRecord, plan: LayoutChange) -> None:
        """Raise ChangeUnsupported if this backend does not support the change."""

    def admit(self, topic: TopicRecord, plan: LayoutChange) -> None:
        """Prepare a topic for a new operation, or raise why it cannot start. The caller holds its lock."""

    def commit(self, operation: OperationRecord, lease: OperationLease, probe: Probe) -> OperationRecord:
        """Change the layout, and store and return the operation in the phase COMMITTED. Raises LeaseLost."""

    def reassign_consumers(self, incarnation: int) -> None:
        """Bring the topic's subscriptions in line with its new layout. This is safe to repeat."""


def operation_backend_for(name: TopicName) -> OperationBackend:
    return AttachedOperations() if is_attached(name.tenant) else LocalOperations()
