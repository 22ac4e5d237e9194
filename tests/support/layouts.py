"""Build layouts, by chosen or random steps."""

from collections.abc import Sequence
from random import Random

from scalable.domain.topics import Layout, LayoutChange, Segment

NOW_MS = 1_700_000_000_000


def initial(count: int) -> Layout:
    return Layout.initial(count, NOW_MS)


def split(layout: Layout, segment_id: int, boundaries: Sequence[int] | None = None) -> Layout:
    return layout.apply(layout.plan_split(segment_id, boundaries), NOW_MS)


def merge(layout: Layout, *segment_ids: int) -> Layout:
    return layout.apply(layout.plan_merge(segment_ids), NOW_MS)


def random_step(layout: Layout, random: Random, now_ms: int) -> Layout:
    choice = random.random()
    if choice < 0.15:
        return random_prune(layout, random)
    plan = random_split(layout, random) if choice < 0.6 else random_merge(layout, random)
    if plan is None:
        return layout
    reserved = layout.reserve(plan)
    return reserved if random.random() < 0.1 else reserved.apply(plan, now_ms)


def random_prune(layout: Layout, random: Random) -> Layout:
    prunable = [
        segment.segment_id
        for segment in layout.segments.values()
        if not segment.is_active and not segment.parent_ids
    ]
    return layout.prune(random.choice(sorted(prunable))) if prunable else layout


def random_split(layout: Layout, random: Random) -> LayoutChange | None:
    parent = random.choice(layout.active)
    inner = range(parent.hash_range.start + 1, parent.hash_range.end + 1)
    if not inner or len(layout.active) > 60:
        return None
    if random.random() < 0.5:
        return layout.plan_split(parent.segment_id)
    return layout.plan_split(
        parent.segment_id, sorted(random.sample(inner, min(len(inner), random.randint(1, 3))))
    )


def random_merge(layout: Layout, random: Random) -> LayoutChange | None:
    if len(layout.active) < 2:
        return None
    first = random.randrange(len(layout.active) - 1)
    neighbours: list[Segment] = list(layout.active[first : first + random.randint(2, 4)])
    random.shuffle(neighbours)
    return layout.plan_merge([segment.segment_id for segment in neighbours])
