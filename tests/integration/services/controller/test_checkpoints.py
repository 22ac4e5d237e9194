"""End reports, commits and restores of CHECKPOINT groups."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from scalable.domain.errors import (
    CheckpointGroupRunning,
    CheckpointSuperseded,
    GenerationSuperseded,
    InvalidParameter,
    PositionInvalid,
    SegmentNotOwned,
    SessionSuperseded,
    TermSuperseded,
)
from scalable.domain.operations import OperationKind
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.resumption import Skipped
from scalable.metadata import subscriptions as subscription_metadata
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services import retention
from scalable.services.controller import assignment, checkpoints
from scalable.services.controller import sessions as controller
from scalable.services.controller.sessions import ConsumerSession, register_consumer
from scalable.services.stats import subscriptions as subscription_stats
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.topics.lifecycle import TopicRecord, delete_topic
from scalable.storage.registry import get_storage
from tests.support.growth import make_old_topic
from tests.support.services.aged_topics import split
from tests.support.services.consumer_group import Group, elect_leader
from tests.support.topology import append, drive, make_topic, request

pytestmark = pytest.mark.django_db(transaction=True)


class CheckpointGroup(Group):
    """The CHECKPOINT subscription `s`. A keyword such as `s0=2` means offset 2 in segment 0."""

    @property
    def subscription(self) -> SubscriptionRecord:
        return controller.find_or_create(
            name=self.topic.name, subscription="s", kind=SubscriptionType.CHECKPOINT
        )

    def end(self, consumer: str, segment_id: int, position: int, generation: int | None = None) -> None:
        checkpoints.report_end(
            leader=self.leader,
            subscription_id=self.subscription_id,
            consumer=consumer,
            segment_id=segment_id,
            generation=self.generation(segment_id) if generation is None else generation,
            position=position,
        )

    def commit(self, **positions: int) -> checkpoints.CheckpointResult:
        return checkpoints.commit(
            leader=self.leader, subscription_id=self.subscription_id, checkpoint=self.at(**positions)
        )

    def restore(self, **positions: int) -> checkpoints.CheckpointResult:
        return checkpoints.restore(
            leader=self.leader, subscription_id=self.subscription_id, checkpoint=self.at(**positions)
        )

    def at(self, **positions: int) -> Checkpoint:
        return Checkpoint(self.topic.incarnation, {int(key[1:]): value for key, value in positions.items()})

    def floor(self, segment_id: int) -> int:
        state = get_storage().cursor(self.key(segment_id), subscription="s")
        return -1 if state is None else state.position


def split_group() -> CheckpointGroup:
    topic: TopicRecord = make_topic(segments=1)
    group = CheckpointGroup(topic)
    group.join("a")
    for number in range(3):
        append(topic, 0, str(number))
    drive(request(OperationKind.SPLIT, topic))
    return group


def test_end_report_unblocks_children_and_is_idempotent() -> None:
    group = split_group()
    assert group.owners() == {0: "a"}
    generation = group.generation(0)
    with pytest.raises(PositionInvalid):
        group.end("a", 0, 2)
    group.end("a", 0, 3)
    group.end("a", 0, 3, generation)
    assert group.owners() == {1: "a", 2: "a"}
    assert group.floor(0) == 0, "an end report must not move the cursor"


def test_children_wait_for_end_report_not_commit() -> None:
    group = split_group()
    for segment_id in (1, 2):
        append(group.topic, segment_id, "4")

    def waiting() -> set[int]:
        found = subscription_stats.subscription_stats(name=group.topic.name, subscription="s")
        return set(found.backlog.blockers)

    group.commit(s0=3)
    assert waiting() == {1, 2} == set(assignment.membership(subscription_id=group.subscription_id).waits)
    group.restore(s0=0)
    group.end("a", 0, 3)
    assert waiting() == set()


def test_only_the_owner_reports_an_end() -> None:
    group = split_group()
    with pytest.raises(SegmentNotOwned):
        group.end("b", 0, 3)
    with pytest.raises(GenerationSuperseded):
        group.end("a", 0, 3, group.generation(0) - 1)


def test_commit_never_moves_cursors_backward() -> None:
    group = split_group()
    assert group.commit(s0=2).checkpoint.positions[0] == 2
    assert group.commit(s0=1).checkpoint.positions[0] == 2
    assert group.floor(0) == 2
    with pytest.raises(InvalidParameter):
        group.commit(s0=4)
    assert group.floor(0) == 2


def test_backward_restore_revokes_children() -> None:
    group = split_group()
    group.end("a", 0, 3)
    before = group.generation(1)
    group.restore(s0=1)
    assert group.owners() == {0: "a"}
    assert group.generation(1) > before
    assert [owned.position for owned in group.view("a").segments] == [1]
    group.restore(s1=0)
    assert group.owners() == {1: "a", 2: "a"}, "a position in a child implies that its parent was read"


def test_checkpoint_of_another_topic_is_rejected() -> None:
    group, other = split_group(), make_topic("other", segments=1)
    with pytest.raises(InvalidParameter):
        checkpoints.restore(
            leader=group.leader,
            subscription_id=group.subscription_id,
            checkpoint=Checkpoint(other.incarnation, {0: 1}),
        )
    assert group.owners() == {0: "a"}


def test_next_owner_resumes_at_released_position() -> None:
    group = split_group()
    group.release("a", 0, position=2)
    group.leave("a")
    group.join("b")
    assert [owned.position for owned in group.view("b").segments] == [2]


def test_replaced_session_cannot_commit_or_restore() -> None:
    group = split_group()
    leader, key = group.leader, group.subscription_id
    register_consumer(leader=leader, subscription_id=key, consumer="a", session_id="new")
    for move in (checkpoints.commit, checkpoints.restore):
        with pytest.raises(SessionSuperseded):
            move(
                leader=leader,
                subscription_id=key,
                checkpoint=group.at(s0=2),
                session=ConsumerSession("a", "old"),
            )
    assert [owned.position for owned in group.view("a").segments] == [0]


def test_only_first_member_restores_the_group() -> None:
    group = split_group()
    group.end("a", 0, 3)
    group.leave("a")
    generations = set()
    for consumer in "bc":
        _, start = checkpoints.join(
            leader=group.leader, subscription="s", consumer=consumer, checkpoint=group.at(s0=1)
        )
        generations.add(start.generation)
    assert len(generations) == 1
    assert group.owners() == {0: "b"}
    assert [owned.position for owned in group.view("b").segments] == [1]


def test_member_rejoining_after_crash_resumes_at_its_checkpoint() -> None:
    """The member's checkpoint wins, whether it is before or after the stored position."""
    group = split_group()
    generation = group.generation(0)
    for position in (2, 1):
        _, result = checkpoints.join(
            leader=group.leader, subscription="s", consumer="a", checkpoint=group.at(s0=position)
        )
        assert result is not None
        assert [owned.position for owned in group.view("a").segments] == [position]
        assert group.generation(0) > generation, "the previous session must be fenced"
        generation = group.generation(0)
    group.join("b")
    with pytest.raises(CheckpointGroupRunning):
        checkpoints.join(leader=group.leader, subscription="s", consumer="a", checkpoint=group.at(s0=0))


def test_member_that_was_taken_for_dead_cannot_return_to_a_moved_group() -> None:
    group = split_group()
    where = {"leader": group.leader, "subscription_id": group.subscription_id}
    register_consumer(**where, consumer="a", session_id="first")

    checkpoints.join(
        leader=group.leader,
        subscription="s",
        consumer="b",
        checkpoint=group.at(s0=1),
        absent={(group.subscription_id, "a")},
    )

    (error,) = controller.register_consumers(
        **where, sessions=[ConsumerSession("a", "first", reconnecting=True)]
    )
    assert type(error) is SessionSuperseded


def test_join_at_pruned_checkpoint_resumes_at_children() -> None:
    group = split_group()
    subscriptions.delete_subscription(name=group.topic.name, subscription="s", force=True)
    assert retention.prune_topic(incarnation=group.topic.incarnation) == (0,)
    _, result = checkpoints.join(
        leader=group.leader, subscription="s", consumer="b", checkpoint=group.at(s0=2)
    )
    assert result is not None
    assert (result.skipped, result.checkpoint.positions) == ((Skipped(0, (1, 2)),), {1: 0, 2: 0})
    assert group.owners() == {1: "b", 2: "b"}


def test_only_a_restore_reports_a_segment_that_the_group_has_read() -> None:
    """A member's commit can have an old entry for a segment that another member has finished."""
    group = split_group()
    append(group.topic, 1, "4")
    group.end("a", 0, 3)
    group.commit(s1=0, s2=0)
    assert retention.prune_topic(incarnation=group.topic.incarnation) == (0,)
    assert group.commit().skipped == ()
    tried = checkpoints.commit(
        leader=group.leader,
        subscription_id=group.subscription_id,
        checkpoint=group.at(s0=2, s1=1),
        preview=True,
    )
    assert (tried.skipped, group.floor(1)) == ((), 0)
    assert group.commit(s0=2).skipped == ()
    assert group.restore(s1=0).skipped == ()
    assert group.restore().skipped == (Skipped(0, (1, 2)),)


def test_rejected_join_creates_no_group() -> None:
    topic = make_topic("refused", segments=1)
    leader = elect_leader(topic)
    with pytest.raises(InvalidParameter):
        checkpoints.join(
            leader=leader, subscription="s", consumer="a", checkpoint=Checkpoint(topic.incarnation, {0: 1})
        )
    assert subscriptions.list_subscriptions(name=topic.name) == []


@pytest.mark.parametrize("is_gone", [False, True])
def test_join_rejects_checkpoint_of_another_incarnation(is_gone: bool) -> None:
    topic, other = make_topic("living", segments=1), make_topic("other", segments=1)
    if is_gone:
        delete_topic(name=other.name, force=True, actor="admin")
    elsewhere = Checkpoint(other.incarnation, {})
    with pytest.raises(InvalidParameter):
        checkpoints.join(leader=elect_leader(topic), subscription="s", consumer="a", checkpoint=elsewhere)
    assert subscriptions.list_subscriptions(name=topic.name) == []


WRITES: dict[str, Callable[[CheckpointGroup], object]] = {
    "register": lambda group: group.join("c"),
    "join at a checkpoint": lambda group: checkpoints.join(
        leader=group.leader,
        subscription="s",
        consumer="c",
        checkpoint=group.at(s0=1),
        absent={(group.subscription_id, name) for name in "ab"},
    ),
    "leave": lambda group: group.leave("b"),
    "release": lambda group: group.release("a", 0, position=2),
    "end": lambda group: group.end("a", 0, 3),
    "commit": lambda group: group.commit(s0=2),
    "restore": lambda group: group.restore(s0=1),
}
"""Every write that a leader makes on behalf of a member."""


@pytest.mark.sweep
@pytest.mark.parametrize("write", WRITES)
def test_superseded_leader_cannot_write(write: str) -> None:
    group = split_group()
    group.join("b")
    former = group.leader
    controller.remove_node(node_id=former.node_id)
    group.leader = elect_leader(group.topic)
    before = _written(group)
    present, group.leader = group.leader, former
    with pytest.raises(TermSuperseded):
        WRITES[write](group)
    assert _written(group) == before
    group.leader = present
    WRITES[write](group)
    assert _written(group) != before


def _written(group: CheckpointGroup) -> list[object]:
    """Return the group's complete stored state."""
    owned = subscription_metadata.ownerships(group.subscription_id)
    stopped = subscription_metadata.checkpoint_positions(
        group.subscription_id, [key.segment_id for key in owned.owned]
    )
    return [
        group.subscription,
        subscription_metadata.consumers(group.subscription_id),
        owned,
        stopped,
        group.floor(0),
    ]


def test_commit_from_before_restore_is_rejected() -> None:
    group = split_group()
    result = group.restore(s0=1)
    with pytest.raises(CheckpointSuperseded):
        group.commit(s0=2)
    assert group.floor(0) == 1
    later = replace(group.at(s0=2), restored=result.checkpoint.restored)
    checkpoints.commit(leader=group.leader, subscription_id=group.subscription_id, checkpoint=later)
    assert group.floor(0) == 2


def test_unknown_segment_is_rejected() -> None:
    group = split_group()
    with pytest.raises(InvalidParameter):
        group.restore(s3=0)
    assert group.owners() == {0: "a"}


def test_reader_defaults_to_released_position() -> None:
    group = split_group()
    group.release("a", 0, position=2)
    claim = subscriptions.OwnershipClaim(KeyRange(0), group.generation(0))
    (start,) = subscriptions.verify_ownership(subscription=group.subscription, consumer="a", claims=[claim])
    assert isinstance(start, subscriptions.ReadPosition)
    assert start.position == 2


def test_commit_releases_ancestors_behind_an_empty_segment() -> None:
    group = CheckpointGroup(make_topic(segments=1))
    group.join("a")
    append(group.topic, 0, "first")
    split(group.topic, 0)
    split(group.topic, 1)
    assert group.commit(s3=0).checkpoint == group.at(s0=1, s1=0, s2=0, s3=0, s4=0)


def test_restore_assigns_no_segment_whose_entry_would_skip_an_ancestor() -> None:
    group = CheckpointGroup(make_topic(segments=2))
    group.join("a")
    append(group.topic, 0, "unread")
    drive(request(OperationKind.MERGE, group.topic))
    split(group.topic, 2)  # The upper child shares no key with segment 0.
    group.restore()
    assert group.owners() == {0: "a", 1: "a"}  # The finished parent of the merge needs an entry too.


def test_group_at_the_end_starts_with_the_active_segments() -> None:
    group = CheckpointGroup(make_old_topic(segments=50).topic)
    subscriptions.create_subscription(
        name=group.topic.name, subscription="s", kind=SubscriptionType.CHECKPOINT, start="latest"
    )
    group.join("a")
    assert group.owners().keys() == {each.segment_id for each in group.topic.layout.active}
