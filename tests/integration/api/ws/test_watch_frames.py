"""Properties of snapshot and delta frames."""

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from scalable.client.watch import Topology as ClientTopology
from scalable.client.watch import apply_delta, from_snapshot
from scalable.domain.errors import ScalableError
from scalable.domain.topics import Layout
from scalable.node.watch.topics import TopicUpdate
from scalable.services.topics.watch import Topology, delta, segment_frame
from scalable.wire.frames import Delta, ServerFrame, Snapshot, TopicDetail, decode, decoder

NODE_URL = "http://node"
SESSION = 'a "session" \\ with ünusual characters'

_decoder = decoder(ServerFrame)
_number = st.integers(0, 2**16)
_changes = st.one_of(
    st.tuples(st.just("split"), _number),
    st.tuples(st.just("merge"), _number),
    st.tuples(st.just("prune"), _number),
    st.tuples(st.just("reserve"), _number),
    st.tuples(st.just("leader"), st.integers(0, 3)),
    st.tuples(st.just("detail"), st.integers(0, 3)),
)


def make_state(layout: Layout, *, revision: int, detail: TopicDetail | None) -> Topology:
    segments = {key: segment_frame(each, node_url=NODE_URL) for key, each in layout.segments.items()}
    return Topology(
        topic="topic://public/default/t",
        incarnation=1,
        epoch=layout.epoch,
        revision=revision,
        term=0,
        next_segment_id=layout.next_segment_id,
        controller_url=None,
        segments=segments,
        detail=detail,
    )


def change_layout(layout: Layout, kind: str, number: int) -> Layout:
    """Apply a change to the layout, unless it is invalid."""
    active = layout.active
    try:
        if kind == "prune":
            return layout.prune(sorted(layout.segments)[number % len(layout.segments)])
        index = number % len(active)
        if kind == "merge":
            plan = layout.plan_merge([segment.segment_id for segment in active[index : index + 2]])
        else:
            plan = layout.plan_split(active[index].segment_id)
    except ScalableError:
        return layout
    reserved = layout.reserve(plan)
    return reserved if kind == "reserve" else reserved.apply(plan, now_ms=number)


def change(state: Topology, layout: Layout, kind: str, number: int) -> tuple[Topology, Layout]:
    """Simulate a commit and return the new state and layout."""
    revision = state.revision + 1
    if kind == "leader":
        url = f"https://node-{number}" if number else None
        return replace(state, revision=revision, term=state.term + 1, controller_url=url), layout
    if kind == "detail":
        sent = None if state.detail is None else TopicDetail(decision={"rule": str(number)})
        return replace(state, revision=revision, detail=sent), layout
    layout = change_layout(layout, kind, number)
    fresh = make_state(layout, revision=revision, detail=state.detail)
    return replace(fresh, term=state.term, controller_url=state.controller_url), layout


def round_trip(update: TopicUpdate) -> Snapshot | Delta:
    """Encode a frame and decode it as a client would."""
    read = decode(_decoder, update.text(SESSION))
    assert isinstance(read, Snapshot | Delta)
    assert read.session_id == SESSION
    return read


def client_state(state: Topology) -> ClientTopology:
    frame = round_trip(TopicUpdate(state))
    assert isinstance(frame, Snapshot)
    return from_snapshot(frame)


@given(st.integers(1, 8), st.booleans(), st.lists(_changes, max_size=40))
def test_snapshot_plus_deltas_equals_fresh_snapshot(
    segments: int, detailed: bool, changes: list[tuple[str, int]]
) -> None:
    layout = Layout.initial(segments, 0)
    state = sent = make_state(layout, revision=1, detail=TopicDetail() if detailed else None)
    held = client_state(sent)
    for kind, number in changes:
        state, layout = change(state, layout, kind, number)
        if sent.is_equivalent(state):
            fresh = client_state(state)
            assert replace(fresh, revision=held.revision, next_segment_id=held.next_segment_id) == held
            continue
        frame = round_trip(TopicUpdate(state, sent))
        assert isinstance(frame, Delta)
        held, sent = apply_delta(held, frame), state
        assert held == client_state(state)


@given(st.integers(64, 256))
def test_split_delta_contains_only_parent_and_children(segments: int) -> None:
    layout = Layout.initial(segments, 0)
    plan = layout.plan_split(0)
    before = make_state(layout, revision=1, detail=None)
    after = make_state(layout.reserve(plan).apply(plan, now_ms=1), revision=2, detail=None)
    sent = delta(before, after)
    assert {segment.segmentId for segment in sent.segments} == {0, *plan.child_ids}
    assert sent.removed == []
    assert sent.detail is None


def test_tls_url_is_set_only_for_https() -> None:
    state = make_state(Layout.initial(1, 0), revision=1, detail=None)
    assert replace(state, controller_url="https://node").controller_url_tls == "https://node"
    assert replace(state, controller_url="http://node").controller_url_tls is None
    assert state.controller_url_tls is None
