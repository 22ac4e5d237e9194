"""Create, delete and move the subscriptions of an attached topic.

Each function raises InvalidName, TopicDeleted, PulsarUnavailable or PulsarRefused before it changes anything,
and PulsarOutcomeUnknown or PulsarChangeIgnored afterwards.
"""

import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from scalable.domain.attached import subscriptions as rules
from scalable.domain.attached.cursors import list_missing_ids, needs_cursors
from scalable.domain.attached.topics import NO_OFFSET, Attachment, RemoteStats, RemoteSubscription, local_name
from scalable.domain.errors import (
    AlreadyExists,
    ConsumersConnected,
    OwnedByPulsar,
    PulsarChangeIgnored,
    PulsarUnavailable,
    SubscriptionNotFound,
    SubscriptionTypeMismatch,
)
from scalable.domain.names import NamespaceName, SegmentName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.topics import Segment
from scalable.metadata.audit import is_unconfirmed
from scalable.pulsar import classic_topics, cursors, scalable_topics
from scalable.pulsar import writes as calls
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.policies import describe_replay_limits, find_replay_harm
from scalable.pulsar.scalable_topics import RemoteTopic
from scalable.services.attached import mirror
from scalable.services.attached.attempts import Attempt, read_stats, read_topic
from scalable.services.effects.seeks import MovePreview
from scalable.services.subscriptions.seek import SegmentMove

CURSOR_SECONDS = 20
"""The time for creating a subscription's cursors one by one."""


class PulsarSubscription:
    """A subscription, which need not exist, as Pulsar shows it at the start of one request."""

    def __init__(self, admin: PulsarAdmin, attachment: Attachment, name: str) -> None:
        self._admin = admin
        self._attachment = attachment
        self._name = rules.validate_subscription(name)
        self._topic = attachment.remote_name
        self._local_topic = local_name(attachment.cluster, attachment.remote_name)
        self._target = f"{self._local_topic}/subscriptions/{name}"

        self._remote = read_topic(admin, attachment)
        self._layout = self._remote.layout
        self._stats = read_stats(admin, attachment, self._layout)

    @property
    def _state(self) -> RemoteSubscription:
        if self._name not in self._stats.subscriptions:
            raise SubscriptionNotFound(subscription=self._name)
        return self._stats.subscriptions[self._name]

    # Creation and deletion

    def create(self, kind: SubscriptionType, *, time_ms: int | None, create_only: bool = False) -> None:
        """Start at a publish time, or with None at the next new message.

        An existing subscription only gets the cursors that it lacks, at the start of their segments.
        """
        if self._name in self._stats.subscriptions:
            left_out_ids = self._list_left_out()
            if create_only and not left_out_ids:
                raise AlreadyExists(problem=f"Subscription {self._name} already exists")
            self._check_type(kind)
            self._create_missing_cursors(kind, left_out_ids)
            return
        rules.check_not_reserved(self._name)
        self._check_sealed_segments()

        after = {"type": kind.value, "timestamp": time_ms}
        attempt = Attempt.begin("subscription.create", self._target, self._say("created"), after=after)
        with attempt.sending():
            calls.create_subscription(self._admin, self._topic, self._name, kind)

        with attempt.finishing():
            self._cover_sealed_segments()
            if time_ms != 0:
                self._move_new(attempt, time_ms)
            stats = self._read_back()

        self._require_cursors(attempt, stats, stats.layout.segments)
        attempt.confirm()

    def _check_type(self, kind: SubscriptionType) -> None:
        # Pulsar also reports an idle stream subscription as a queue, unless it is in its metadata.
        is_certain = self._state.type is not SubscriptionType.QUEUE or self._state.consumers
        if is_certain and self._state.type is not kind:
            raise SubscriptionTypeMismatch(
                subscription=self._name, current_type=self._state.type.value, requested_type=kind.value
            )

    def _list_left_out(self) -> set[int]:
        """Return the segments that an interrupted creation has not reached."""
        uncovered_ids = self._layout.segments.keys() - self._state.segments.keys()
        return (
            uncovered_ids if uncovered_ids and is_unconfirmed("subscription.create", self._target) else set()
        )

    def _create_missing_cursors(self, kind: SubscriptionType, left_out_ids: set[int]) -> None:
        segment_ids = sorted(left_out_ids.union(list_missing_ids(self._state, self._layout)))
        if not segment_ids or not needs_cursors(self._name, self._state):
            return

        partitions: list[Segment] = []
        segments: list[Segment] = []
        for segment in map(self._layout.get, segment_ids):
            (partitions if segment.segment_id in self._remote.old_partitions else segments).append(segment)

        is_superuser = bool(segments) and cursors.may_change_cursors(
            self._admin, self._name_segment(segments[0]), self._name
        )
        if not is_superuser and not all(segment.is_active for segment in segments):
            action = "create cursors in sealed segments without the token of a Pulsar superuser"
            remedy = "Start a consumer at the earliest position, which creates them."
            raise OwnedByPulsar(tenant=self._local_topic.tenant, action=action, remedy=remedy)

        change = self._say("created the missing cursors of")
        after = {"cursors": len(segment_ids)}
        attempt = Attempt.begin("subscription.create", self._target, change, after=after)
        with attempt.sending():
            self._create_cursors(partitions)
            if is_superuser:
                self._create_cursors(segments)
            elif segments:
                # This also records a type in Pulsar, which the user had to guess for an idle subscription.
                calls.create_subscription(self._admin, self._topic, self._name, kind)
        with attempt.finishing():
            stats = self._read_back()

        self._require_cursors(attempt, stats, segment_ids)
        attempt.confirm()

    def _require_cursors(self, attempt: Attempt, stats: RemoteStats, segment_ids: Iterable[int]) -> None:
        covered = stats.subscriptions.get(self._name, RemoteSubscription()).segments
        if missing_ids := sorted((stats.layout.segments.keys() & set(segment_ids)) - covered.keys()):
            problem = f"it has no position in {_name_segments(missing_ids)}"
            raise PulsarChangeIgnored(change=attempt.change, problem=problem)

    def _check_sealed_segments(self) -> None:
        """Without a cursor in a sealed segment, it would skip its messages, and keep it from being pruned."""
        sealed = _list_sealed(self._remote)
        if sealed and not cursors.may_change_cursors(self._admin, self._name_segment(sealed[0]), self._name):
            action = "create subscriptions in sealed segments without the token of a Pulsar superuser"
            remedy = (
                "Start a consumer at the earliest position, which creates its subscription. At the default"
                " position, a stream consumer skips messages."
            )
            raise OwnedByPulsar(tenant=self._local_topic.tenant, action=action, remedy=remedy)

    def _cover_sealed_segments(self) -> None:
        # Pulsar now prunes no more of them. A cursor in one that it has just pruned would bring it back.
        remote = scalable_topics.read_topic(self._admin, self._topic)
        if remote:
            partitions = [remote.layout.segments[segment_id] for segment_id in sorted(remote.old_partitions)]
            self._create_cursors([*partitions, *_list_sealed(remote)])

    def _create_cursors(self, segments: Iterable[Segment]) -> None:
        deadline = time.monotonic() + CURSOR_SECONDS
        partitions = self._remote.old_partitions
        for segment in segments:
            if time.monotonic() > deadline:
                raise PulsarUnavailable(problem="reaching all segments took too long")

            if partition := partitions.get(segment.segment_id):
                name = replace(self._topic, name=partition.rpartition("/")[2])
                classic_topics.create_cursor(self._admin, name, self._name)
            else:
                cursors.create_cursor(self._admin, self._name_segment(segment), self._name)

    def _move_new(self, attempt: Attempt, time_ms: int | None) -> None:
        created = read_stats(self._admin, self._attachment).subscriptions.get(self._name)
        if created and created.consumers:
            problem = "a consumer has joined it meanwhile, so it stays at the earliest message"
            raise PulsarChangeIgnored(change=attempt.change, problem=problem)
        self._send_move(time_ms)

    def delete(self) -> None:
        """Raises SubscriptionNotFound or ConsumersConnected."""
        self._require_no_consumers("delete it")

        before = {"type": self._state.type.value, "backlogEntries": self._state.msg_backlog}
        attempt = Attempt.begin("subscription.delete", self._target, self._say("deleted"), before=before)
        with attempt.sending():
            calls.delete_subscription(self._admin, self._topic, self._name)
        with attempt.finishing():
            stats = self._read_back()

        if self._name in stats.subscriptions:
            problem = "it still exists, perhaps because a consumer has connected"
            raise PulsarChangeIgnored(change=attempt.change, problem=problem)
        attempt.confirm()

    # Moves

    def preview_move(self, time_ms: int | None) -> MovePreview:
        """Estimate what `move` would do, and raise what it would raise before it changes anything."""
        self._check_movable(time_ms)
        replayed = rules.list_replayed(self._layout, time_ms)

        segments = []
        for segment_id, cursor in sorted(self._state.segments.items()):
            segment = self._layout.segments[segment_id]
            backlog_after = 0 if rules.is_passed(segment, time_ms) else cursor.msg_backlog
            segments.append(
                SegmentMove(
                    segment_id, segment.state, NO_OFFSET, NO_OFFSET, cursor.msg_backlog, backlog_after
                )
            )

        harm = list(self._list_harm(time_ms))
        return MovePreview(
            epoch=self._layout.epoch + self._attachment.epoch_offset,
            segments=segments,
            warnings=[*harm, *self._list_limits(replayed), rules.NO_UNDO],
            is_harmful=bool(harm),
            expiring_messages=None,
            is_estimate=True,
            is_backlog_after_known=not replayed,
        )

    def _list_harm(self, time_ms: int | None) -> Iterator[str]:
        if rules.may_skip(self._state, self._layout, time_ms, partition_ids=self._remote.old_partitions):
            skipped = (
                "The waiting messages" if time_ms is None else "Any waiting messages from before this time"
            )
            yield f"{skipped} count as acknowledged, and Pulsar may delete them at once."

        namespace = NamespaceName(self._topic.tenant, self._topic.namespace)
        if time_ms is not None and (
            harm := find_replay_harm(self._admin, namespace, self._stats.storage_size)
        ):
            yield f"The replay may {harm}."

        if any(rules.has_pruned_child(segment, self._layout) for segment in self._list_rewound(time_ms)):
            yield "Pulsar has pruned later segments, so the replay has gaps and may break a key's order."

    def _list_limits(self, replayed: Sequence[Segment]) -> Iterator[str]:
        if not replayed:
            return

        yield describe_replay_limits(self._admin, self._topic)
        if left_out := [segment.segment_id for segment in replayed if not self._has_cursor(segment)]:
            yield f"Pulsar leaves out {_name_segments(left_out)}, where the subscription has no position."

    def move(self, time_ms: int | None) -> None:
        """Move to a publish time, or with None to the end. Raises the errors of `delete`."""
        self._check_movable(time_ms)

        before = {"backlogEntries": self._state.msg_backlog}
        if time_ms is None:
            change = self._say("cleared the backlog of")
            attempt = Attempt.begin("subscription.clear_backlog", self._target, change, before=before)
        else:
            after = {"timestamp": time_ms}
            attempt = Attempt.begin(
                "subscription.seek", self._target, self._say("reset"), before=before, after=after
            )

        with attempt.sending():
            self._send_move(time_ms)
        with attempt.finishing():
            stats = self._read_back()

        if self._name not in stats.subscriptions:
            raise PulsarChangeIgnored(change=attempt.change, problem="the subscription no longer exists")
        unmoved_ids = rules.find_unmoved(
            self._name, time_ms, before=self._stats, after=stats, layout=self._layout
        )
        if unmoved_ids:
            problem = f"the backlog of {_name_segments(unmoved_ids)} is still there"
            raise PulsarChangeIgnored(change=attempt.change, problem=problem)
        attempt.confirm({"backlogEntries": stats.subscriptions[self._name].msg_backlog})

    def _list_rewound(self, time_ms: int | None) -> list[Segment]:
        """Return the sealed segments in which a move can create a backlog."""
        replayed = rules.list_replayed(self._layout, time_ms)
        return [segment for segment in replayed if self._has_cursor(segment) and not segment.is_active]

    def _check_movable(self, time_ms: int | None) -> None:
        """Pulsar does not send a connected stream consumer back to a segment that it has finished."""
        state = self._state
        if time_ms is None or not state.consumers:
            return

        # The type in Pulsar's metadata need not be that of the consumers.
        is_queue = (
            state.type is SubscriptionType.QUEUE
            and bool(state.segments)
            and calls.is_shared(self._admin, self._topic, max(state.segments), self._name)
        )
        if not is_queue:
            self._require_no_consumers("reset a stream subscription")

    def _send_move(self, time_ms: int | None) -> None:
        if time_ms is None:
            calls.clear_backlog(self._admin, self._topic, self._name)
        else:
            calls.seek(self._admin, self._topic, self._name, time_ms)

    # Helpers

    def _require_no_consumers(self, action: str) -> None:
        if clients := rules.describe_consumers([self._state]):
            raise ConsumersConnected(subscription=self._name, clients=clients, action=action)

    def _read_back(self) -> RemoteStats:
        stats = read_stats(self._admin, self._attachment)
        mirror.update_subscription(
            self._attachment, self._remote, self._name, stats.subscriptions.get(self._name)
        )
        return stats

    def _has_cursor(self, segment: Segment) -> bool:
        return segment.segment_id in self._state.segments

    def _name_segment(self, segment: Segment) -> SegmentName:
        return SegmentName(self._topic, segment.hash_range, segment.segment_id)

    def _say(self, verb: str) -> str:
        return f"{verb} subscription {self._name}"


def _list_sealed(remote: RemoteTopic) -> list[Segment]:
    """Leave out the old partitions of a migrated topic, whose cursors need no superuser."""
    segment_ids = sorted(remote.layout.segments.keys() - remote.old_partitions.keys())
    return [segment for segment in map(remote.layout.get, segment_ids) if not segment.is_active]


def _name_segments(segment_ids: Sequence[int]) -> str:
    others = len(segment_ids) - 1
    return f"segment {segment_ids[0]}" + (f" and {others} more" if others else "")
