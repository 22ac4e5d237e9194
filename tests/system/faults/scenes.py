"""A topic, an operation on it, a blow to its driver, and what must hold half way and at the end."""

from collections.abc import Iterable

from scalable.domain.topics.operations import OperationKind, Outcome, Phase
from scalable.metadata.topics.operations import read
from scalable.services.operations import recovery
from scalable.services.operations.requests import OperationRecord
from scalable.services.topics.lifecycle import TopicRecord
from tests.support.topology import (
    append,
    append_everywhere,
    layout_of,
    make_topic,
    read_all,
    request,
    store_ids,
)
from tests.system.faults.strikes import Strike

PHASES = [Phase.COMMITTED, Phase.NOTIFIED]


class Scene:
    """A topic, an operation on it with a blow to come, and all messages that were acknowledged."""

    def __init__(self, kind: OperationKind, strike: Strike) -> None:
        self.title = f"{kind} {strike}"
        self.topic: TopicRecord = make_topic(self.title.replace(" ", "-"))
        self.messages = append_everywhere(self.topic, "before")
        self.operation: OperationRecord = request(kind, self.topic, reason=str(strike))

    def check_half_way(self) -> None:
        """The layout is the old or the new one; whoever still takes messages keeps them."""
        assert read(self.operation.operation_id).attempts == 1
        plan = self.operation.plan
        active = {segment.segment_id for segment in layout_of(self.topic).active}
        assert active in ({0, 1}, {0, 1} - set(plan.parent_ids) | set(plan.child_ids))
        for segment_id in active:
            value = f"half way in {segment_id}"
            append(self.topic, segment_id, value)
            self.messages.add(value)

    def check_end(self) -> None:
        """The operation succeeded, and the topic is as if nothing had happened to its driver."""
        done = read(self.operation.operation_id)
        assert (done.outcome, done.epoch, done.error) == (Outcome.SUCCEEDED, 1, None)
        layout = layout_of(self.topic)
        assert layout.epoch == 1
        assert store_ids(self.topic) == set(layout.segments)
        self.messages |= append_everywhere(self.topic, f"after {len(self.messages)}")
        assert sorted(read_all(self.topic)) == sorted(self.messages)


def set_scenes(strikes: Iterable[tuple[OperationKind, Strike]]) -> dict[str, Scene]:
    """Set a scene for each strike, by operation id, after removing what earlier tests left in the stores."""
    recovery.sweep_stores()
    scenes = [Scene(kind, strike) for kind, strike in strikes]
    return {scene.operation.operation_id: scene for scene in scenes}


def finished(operation: OperationRecord) -> bool:
    """Put back on the queue what waits, then tell whether this operation has ended."""
    recovery.sweep_operations()
    return read(operation.operation_id).outcome is not None
