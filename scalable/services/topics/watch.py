"""Read the state for topic watches (PIP-468, DAG Watch Sessions) and namespace watches (PR-25648).

A topic watcher receives a snapshot of the topology followed by deltas. A namespace watcher receives the
list of topics followed by changes to it.
"""

from collections.abc import Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field, replace
from hashlib import sha256
from operator import attrgetter

from django.conf import settings
from django.utils import timezone

from scalable.domain.access import SYSTEM_TENANT, Scope
from scalable.domain.capabilities import Capability
from scalable.domain.configuration.settings import AUTO_CREATE_TOPICS
from scalable.domain.errors import NamespaceNotFound, TopicNotFound
from scalable.domain.names import NamespaceName, TopicName, is_attached
from scalable.domain.segments import Segment, place_segments
from scalable.metadata import attached, autoscale, operations, subscriptions, topics
from scalable.metadata import watch as watch_metadata
from scalable.metadata.clock import milliseconds
from scalable.metadata.operations import OperationRecord
from scalable.metadata.watch import (
    AFTER_ALL_EPOCHS,
    BEFORE_ALL_EPOCHS,
    Change,
    Changes,
    Position,
    TopicHead,
    TopicList,
)
from scalable.services import capabilities, load
from scalable.services.policies import get_default, get_setting, resolve_auto_scale_policy
from scalable.services.topics.lifecycle import ensure_topic
from scalable.wire.frames import Delta, SegmentFrame, Snapshot, TopicDetail

__all__ = ["Change", "Changes", "Position", "TopicList", "changes_since", "topic_list", "trim_changes"]

LOOKUP_ACTOR = "lookup"
ARRIVAL_SECONDS = 30
"""How long a new classic consumer may take from its question for the partitions to its subscription."""
MAX_REQUEST_GAP = 2**40
"""Request ids that are further apart belong to different clients. Java's start at a random number."""
RECENT_OPERATIONS = 20
CHILDREN_SHOWN = 64

Identity = tuple[str | int, ...]
"""What a client of Pulsar's protocol repeats when it reconnects."""


@dataclass(frozen=True, slots=True)
class Topology:
    """A consistent view of a topic. `detail` is None for layout-only watchers."""

    topic: str
    incarnation: int
    epoch: int
    revision: int
    term: int
    next_segment_id: int
    controller_url: str | None
    segments: Mapping[int, SegmentFrame]
    detail: TopicDetail | None = None
    node_urls: frozenset[str] = field(default=frozenset(), compare=False)
    """The nodes on which the segments were placed."""

    @property
    def controller_url_tls(self) -> str | None:
        """The leader's URL if it uses TLS, otherwise None."""
        url = self.controller_url
        return url if url and url.startswith("https://") else None

    def is_equivalent(self, other: Topology) -> bool:
        """Return whether the states are equal apart from `revision` and `next_segment_id`.

        Watchers need no update in that case.
        """
        return self == replace(other, revision=self.revision, next_segment_id=self.next_segment_id)


def find_incarnation(*, name: TopicName, recreate: bool = False, is_classic: bool = False) -> int:
    """Return a topic's incarnation, creating the topic if auto-creation is enabled.

    Pass `recreate` for a new client, which may also create a deleted topic. Raises TopicNotFound.
    """
    incarnation = watch_metadata.find_incarnation(name)
    if incarnation is not None:
        return incarnation
    if _may_create(name):
        return ensure_topic(name=name, recreate=recreate, is_classic=is_classic, actor=LOOKUP_ACTOR)
    raise TopicNotFound(topic=str(name))


def expect_client(*, name: TopicName, is_classic: bool = True) -> None:
    """Prepare for a classic client that has asked for a topic's partitions. Raises TopicNotFound.

    A deleted topic is only marked, because some of its old clients also ask every minute.
    """
    if watch_metadata.find_incarnation(name) is not None:
        return

    was_marked = _may_create(name) and topics.mark_tombstone_requested(name)
    if not was_marked:
        find_incarnation(name=name, is_classic=is_classic)


def find_for_consumer(*, name: TopicName, identity: Identity, request_id: int) -> int:
    """Like `find_incarnation`, for a classic consumer, which does not say whether it is new.

    A reconnect has the same `identity` and a later request id. See docs/design/layout.md#deleting-a-topic.
    """
    if not _may_create(name):
        return find_incarnation(name=name)

    digest = _digest(name, identity)
    last_request_id = topics.find_last_request(digest)
    is_known = last_request_id is not None and 0 < request_id - last_request_id < MAX_REQUEST_GAP
    is_new = not is_known and topics.is_tombstone_requested(name, seconds=ARRIVAL_SECONDS)

    try:
        incarnation = find_incarnation(name=name, recreate=is_new, is_classic=True)
    except TopicNotFound:  # After any other error, a new consumer is still new when it retries.
        topics.write_last_request(digest, request_id)
        raise
    topics.write_last_request(digest, request_id)
    return incarnation


def find_for_watch(*, name: TopicName, client: Identity, session_id: int) -> int:
    """Like `find_incarnation`, for the watch of a V5 producer or consumer.

    Most repeat their `session_id` when they reconnect. A group's member does not, so it is recorded with
    `write_membership`.
    """
    if not _may_create(name):
        return find_incarnation(name=name)

    watch_digest = _digest(name, (*client, session_id))
    members_digest = _digest(name, client)
    is_new = all(topics.find_last_request(digest) is None for digest in (watch_digest, members_digest))
    incarnation = find_incarnation(name=name, recreate=is_new)
    topics.write_last_request(watch_digest, session_id)
    return incarnation


def write_membership(*, name: TopicName, client: Identity, consumer_id: int, is_member: bool) -> None:
    """Record that a V5 consumer has joined a group of the topic, or that its application has closed it."""
    topics.write_known_member(_digest(name, client), consumer_id, is_known=is_member and _may_create(name))


def _digest(name: TopicName, identity: Identity) -> str:
    return sha256(repr((str(name), identity)).encode()).hexdigest()


def _may_create(name: TopicName) -> bool:
    can_store = Capability.LOCAL_STORAGE not in capabilities.list_refusals(Scope(name.tenant))
    if settings.SCALABLE_READ_ONLY or name.tenant == SYSTEM_TENANT or not can_store:
        return False

    namespace = NamespaceName(name.tenant, name.namespace)
    try:
        return bool(get_setting(scope=namespace, setting=AUTO_CREATE_TOPICS).effective.value)
    except NamespaceNotFound:
        return bool(get_default(AUTO_CREATE_TOPICS))


def topology(*, incarnation: int, detail: bool = False, known: Topology | None = None) -> Topology | None:
    """Return a topic's current state, or None if it was deleted.

    Pass an earlier state as `known` to read only the changes since then.
    """
    # One statement reads the layout. Only the details take several, which must agree with it.
    with watch_metadata.consistent_snapshot() if detail else nullcontext():
        state = _read_changes(known) if known else None
        state = state or _read_whole(incarnation)
        if state is None or not detail:
            return state
        return replace(state, detail=_detail(incarnation, TopicName.parse(state.topic)))


def place_active_segments(*, incarnation: int) -> dict[int, str]:
    """Return the node URLs that `topology` gives the active segments, without reading the sealed ones."""
    with suppress(TopicNotFound):
        if head := _read_head(incarnation, since_epoch=AFTER_ALL_EPOCHS):
            layout = subscriptions.read_layout(incarnation, (), with_active=True)
            return place_segments(
                layout.active, _node_urls(head), seed=incarnation, leader=head.controller_url
            )
    return {}


def snapshot(state: Topology, *, session_id: str = "") -> Snapshot:
    """Build the frame that contains the full state."""
    return Snapshot(
        session_id=session_id,
        topic=state.topic,
        incarnation=state.incarnation,
        epoch=state.epoch,
        revision=state.revision,
        term=state.term,
        next_segment_id=state.next_segment_id,
        controller_url=state.controller_url,
        controller_url_tls=state.controller_url_tls,
        segments=list(state.segments.values()),
        detail=state.detail,
    )


def delta(before: Topology, after: Topology, *, session_id: str = "") -> Delta:
    """Build the frame that turns `before` into `after`. Both must have the same incarnation."""
    previous = before.segments
    # Most segments are the same objects as before, which is faster to check than equality.
    changed_segments = [
        segment
        for segment_id, segment in after.segments.items()
        if previous.get(segment_id) is not segment and previous.get(segment_id) != segment
    ]

    return Delta(
        session_id=session_id,
        incarnation=after.incarnation,
        base_revision=before.revision,
        epoch=after.epoch,
        revision=after.revision,
        term=after.term,
        next_segment_id=after.next_segment_id,
        controller_url=after.controller_url,
        controller_url_tls=after.controller_url_tls,
        segments=changed_segments,
        removed=sorted(before.segments.keys() - after.segments.keys()),
        detail=after.detail if after.detail != before.detail else None,
    )


def segment_frame(segment: Segment, *, node_url: str) -> SegmentFrame:
    """Serialize a segment with Pulsar's field names. Only active segments have a node URL."""
    return SegmentFrame(
        segmentId=segment.segment_id,
        start=segment.hash_range.start,
        end=segment.hash_range.end,
        state=segment.state.value,
        parentIds=list(segment.parent_ids),
        childIds=list(segment.child_ids),
        createdAtEpoch=segment.created_epoch,
        sealedAtEpoch=segment.sealed_epoch,
        createdAtMs=segment.created_at_ms,
        sealedAtMs=segment.sealed_at_ms,
        entryBucketSplits=list(segment.entry_bucket_splits),
        nodeUrl=node_url if segment.is_active else None,
    )


def _read_head(incarnation: int, *, since_epoch: int) -> TopicHead | None:
    return watch_metadata.read_head(
        incarnation, since_epoch=since_epoch, node_timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS
    )


def _read_whole(incarnation: int) -> Topology | None:
    head = _read_head(incarnation, since_epoch=BEFORE_ALL_EPOCHS)
    if head is None:
        return None
    return _state(incarnation, head, _frames(incarnation, head))


def _read_changes(known: Topology) -> Topology | None:
    """Return the current state, or None if the new and newly sealed segments are not enough to build it."""
    head = _read_head(known.incarnation, since_epoch=known.epoch)
    if head is None or _node_urls(head) != known.node_urls:
        return None
    if head.controller_url != known.controller_url and len(known.node_urls) > 1:  # Segments follow it.
        return None
    if head.epoch == known.epoch:
        return _state(known.incarnation, head, known.segments)
    if len(known.node_urls) > 1:  # A new segment can move the others to another node.
        return None

    segments = {**known.segments, **_frames(known.incarnation, head)}
    was_pruned = len(segments) != head.segment_count
    return None if was_pruned else _state(known.incarnation, head, segments)


def _state(incarnation: int, head: TopicHead, segments: Mapping[int, SegmentFrame]) -> Topology:
    return Topology(
        topic=str(head.name),
        incarnation=incarnation,
        epoch=head.epoch,
        revision=head.revision,
        term=head.term,
        next_segment_id=head.next_segment_id,
        controller_url=head.controller_url,
        segments=segments,
        node_urls=_node_urls(head),
    )


def _node_urls(head: TopicHead) -> frozenset[str]:
    """Return the nodes that get segments. This one serves all of them if every heartbeat is late."""
    return frozenset(head.node_urls or [settings.SCALABLE_NODE_URL])


def _frames(incarnation: int, head: TopicHead) -> dict[int, SegmentFrame]:
    """Name the node that serves each segment's stream reads, so that producers can write there."""
    urls = place_segments(head.active, _node_urls(head), seed=incarnation, leader=head.controller_url)
    active = [segment_frame(segment, node_url=urls.get(segment.segment_id, "")) for segment in head.active]
    return {frame.segmentId: frame for frame in sorted(head.sealed + active, key=attrgetter("segmentId"))}


def _detail(incarnation: int, name: TopicName) -> TopicDetail:
    topic_policy, namespace_policy = watch_metadata.read_policies(incarnation)
    policy = resolve_auto_scale_policy(topic=topic_policy, namespace=namespace_policy)
    rates = load.loads_for_decision(
        incarnation=incarnation,
        rate_window_seconds=policy.policy.rate_window_seconds,
        now_ms=milliseconds(timezone.now()),
    ).to_json()

    attachment, policy_in_force = None, policy
    if is_attached(name.tenant):
        attachment = attached.read_mirror(incarnation)
        policy_in_force = attached.read_pulsar_policies([incarnation]).get(incarnation, policy)

    newest_operations = operations.newest(name, limit=RECENT_OPERATIONS, unfinished_only=False)
    newest_decisions = autoscale.newest_decisions(name, limit=1)
    return TopicDetail(
        operations=[_summarize(operation) for operation in newest_operations],
        decision=dict(newest_decisions[0].to_json()) if newest_decisions else None,
        loads=rates["segments"],
        loadKnown=rates["known"] and not (attachment and attachment.stale),
        policy=policy_in_force.to_json(),
        attachment=attachment.summary() if attachment else None,
    )


def _summarize(operation: OperationRecord) -> dict[str, object]:
    """Serialize an operation, truncating its list of children to keep the frame small."""
    body = operation.to_json()
    return {**body, "plan": {**body["plan"], "children": body["plan"]["children"][:CHILDREN_SHOWN]}}


def topic_list(*, tenant: str, namespace: str, filters: Mapping[str, str]) -> TopicList:
    """Return the namespace's topics whose properties match all filters. Raises NamespaceNotFound."""
    listing = watch_metadata.read_list(tenant=tenant, namespace=namespace, filters=filters)
    if listing is None:
        raise NamespaceNotFound(namespace=f"{tenant}/{namespace}")
    return listing


def changes_since(*, position: Position) -> Changes | None:
    """Return a namespace's changes since `position`, or None if the caller must reload the list."""
    return watch_metadata.read_changes(position)


def trim_changes() -> int:
    """Delete one batch of expired change records and return the number deleted."""
    return watch_metadata.trim_changes()
