"""The dashboard's reducer for watch snapshots and deltas."""

import json
import random
from typing import Any

import msgspec

from scalable.domain.topics.layout import Layout
from scalable.services.topics.watch import Topology, delta, snapshot
from scalable.wire.frames import Delta, Snapshot, TopicDetail, encode
from tests.integration.api.ws.test_watch_frames import change, make_state
from tests.system.browser.conftest import Console

HISTORIES = 20
CHANGES = 30
KINDS = ("split", "split", "merge", "prune", "reserve", "leader", "detail")
REDUCE = """async ([first, frames]) => { const { reduce } = await import('/static/webui/js/model.js');
  let topic = reduce(null, first);
  for (const frame of frames) topic = reduce(topic, frame);
  return topic && { ...topic,
    segments: [...topic.segments.values()].sort((a, b) => a.segmentId - b.segmentId) }; }"""


def plain(frame: Snapshot | Delta) -> Any:
    """Return the frame as decoded JSON."""
    return json.loads(encode(frame))


def random_history(seed: int) -> tuple[Topology, list[Delta], Topology]:
    """Return the initial state, deltas and final state of a random history."""
    rng = random.Random(seed)
    layout = Layout.initial(rng.randint(1, 4), 0)
    first = state = published = make_state(layout, revision=1, detail=TopicDetail())
    deltas = []
    for _ in range(CHANGES):
        state, layout = change(state, layout, rng.choice(KINDS), rng.randrange(1000))
        if not published.is_equivalent(state):
            deltas.append(delta(published, state))
            published = state
    return first, deltas, published


async def reduced(console: Console, first: Snapshot, frames: list[Any]) -> Any:
    return await console.page.evaluate(REDUCE, [plain(first), frames])


async def test_snapshot_plus_deltas_equals_new_snapshot(console: Console) -> None:
    await console.open("/topics")
    for seed in range(HISTORIES):
        first, deltas, last = random_history(seed)
        frames = [plain(frame) for frame in deltas]
        fresh = await reduced(console, snapshot(last), [])
        assert await reduced(console, snapshot(first), frames) == fresh
        # Old and duplicate frames are ignored.
        assert await reduced(console, snapshot(first), [*frames, *frames, plain(snapshot(first))]) == fresh


async def test_missing_delta_requires_new_snapshot(console: Console) -> None:
    await console.open("/topics")
    first, deltas, _ = random_history(1)
    assert len(deltas) > 2
    assert await reduced(console, snapshot(first), [plain(deltas[1])]) is None
    foreign = plain(replace_incarnation(deltas[0]))
    assert (await reduced(console, snapshot(first), [foreign]))["revision"] == 1


def replace_incarnation(frame: Delta) -> Delta:
    """Return the delta as if it came from a recreated topic."""
    return msgspec.structs.replace(frame, incarnation=frame.incarnation + 1)
