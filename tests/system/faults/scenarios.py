"""Set up an operation with an injected fault and check the topic's invariants."""

from collections.abc import Iterable

from scalable.domain.operations import OperationKind, Outcome, Phase
from scalable.metadata.operations import read
from scalable.services.operations import executor
from scalable.services.operations.requests import OperationRecord
from scalable.services.topics.lifecycle import TopicRecord
from tests.support.topology import (
    append,
    append_everywhere,
    make_topic,
    read_all,
    read_layout,
    request,
    store_ids,
)
from tests.system.faults.injection import Fault

PHASES = [Phase.COMMITTED, Phase.NOTIFIED]


class Scenario:
    """A topic, an operation with a planned fault, and the messages that the topic has accepted."""

    def __init__(self, kind: OperationKind, fault: Fault) -> None:
        self.title = f"{kind} {fault}"
        self.topic: TopicRecord = make_topic(self.title.replace(" ", "-"))
        self.messages = append_everywhere(self.topic, "before")
        self.operation: OperationRecord = request(kind, self.topic, reason=str(fault))

    def check_interrupted(self) -> None:
        """Check that the topic has either the old or the new layout, and accepts writes."""
        assert read(self.operation.operation_id).attempts == 1
        plan = self.operation.plan
        active = {segment.segment_id for segment in read_layout(self.topic).active}
        assert active in ({0, 1}, {0, 1} - set(plan.parent_ids) | set(plan.child_ids))
        for segment_id in active:
            value = f"half way in {segment_id}"
            append(self.topic, segment_id, value)
            self.messages.add(value)

    def check_end(self) -> None:
        """Check that the operation succeeded without losing or duplicating a message."""
        done = read(self.operation.operation_id)
        assert (done.outcome, done.epoch, done.error) == (Outcome.SUCCEEDED, 1, None)
        layout = read_layout(self.topic)
        assert layout.epoch == 1
        assert store_ids(self.topic) == set(layout.segments)
        self.messages |= append_everywhere(self.topic, f"after {len(self.messages)}")
        assert sorted(read_all(self.topic)) == sorted(self.messages)


def create_scenarios(faults: Iterable[tuple[OperationKind, Fault]]) -> dict[str, Scenario]:
    """Delete leftover stores, then create a scenario for each fault, keyed by operation id."""
    executor.sweep_stores()
    scenarios = [Scenario(kind, fault) for kind, fault in faults]
    return {scenario.operation.operation_id: scenario for scenario in scenarios}


def finished(operation: OperationRecord) -> bool:
    """Requeue stalled operations and return whether this one has finished."""
    executor.sweep_operations()
    return read(operation.operation_id).outcome is not None
