"""A reader that repeatedly crashes and restores its checkpoint reads each message once, in order."""

from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from scalable.domain.subscriptions.checkpoint import Checkpoint, SegmentExtent, checkpoint_from_text
from scalable.domain.subscriptions.resumption import PrunedExtent, resume

MessageId = tuple[int, int]


class History:
    """A randomly changing topic with one reader that can crash."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.extents = {0: SegmentExtent(0, 0, terminated=False)}
        self.pruned: dict[int, PrunedExtent] = {}
        self.children: dict[int, tuple[int, ...]] = {}
        self.next_id = 1
        self.written: set[MessageId] = set()
        self.checkpoint = Checkpoint.earliest(7)
        self.read: list[MessageId] = []
        self.saved, self.saved_read = self.checkpoint.to_text(), list(self.read)

    @property
    def active(self) -> list[int]:
        return [key for key, extent in self.extents.items() if not extent.terminated]

    def append(self) -> None:
        key = self.random.choice(self.active)
        extent = self.extents[key]
        self.written.add((key, extent.end_offset))
        self.extents[key] = SegmentExtent(
            0, extent.end_offset + 1, terminated=False, parent_ids=extent.parent_ids
        )

    def split(self) -> None:
        self._replace_segments([self.random.choice(self.active)], 2)

    def merge(self) -> None:
        if len(self.active) > 1:
            self._replace_segments(self.random.sample(self.active, 2), 1)

    def _replace_segments(self, parents: list[int], count: int) -> None:
        child_ids = tuple(range(self.next_id, self.next_id + count))
        self.next_id += count
        for key in parents:
            extent = self.extents[key]
            self.extents[key] = SegmentExtent(
                0, extent.end_offset, terminated=True, parent_ids=extent.parent_ids
            )
            self.children[key] = child_ids
        for key in child_ids:
            self.extents[key] = SegmentExtent(0, 0, terminated=False, parent_ids=tuple(parents))

    def read_one(self) -> bool:
        """Read one message. Return False if none is available."""
        for key in self.checkpoint.readable(self.extents):
            offset = self.checkpoint.positions.get(key, 0)
            if offset < self.extents[key].end_offset:
                self.read.append((key, offset))
                positions = {**self.checkpoint.positions, key: offset + 1}
                self.checkpoint = Checkpoint(7, positions)
                return True
        return False

    def save(self) -> None:
        self.saved, self.saved_read = self.checkpoint.to_text(), list(self.read)

    def crash(self) -> None:
        """Resume from the last saved checkpoint."""
        saved = checkpoint_from_text(self.saved)
        resumption = resume(saved, self.extents, self.pruned, next_segment_id=self.next_id)
        assert not resumption.skipped
        self.checkpoint, self.read = Checkpoint(7, resumption.positions), list(self.saved_read)

    def prune(self) -> None:
        """Prune the oldest sealed segment that the saved checkpoint has fully read."""
        saved = checkpoint_from_text(self.saved).positions
        for key, extent in sorted(self.extents.items()):
            oldest = not self.extents.keys() & set(extent.parent_ids)
            if extent.terminated and oldest and saved.get(key, 0) >= extent.end_offset:
                self.pruned[key] = PrunedExtent(extent.end_offset, self.children[key])
                del self.extents[key]
                return

    def step(self) -> None:
        moves = [self.append, self.read_one, self.split, self.merge, self.save, self.crash, self.prune]
        self.random.choices(moves, weights=[8, 8, 1, 1, 2, 1, 1])[0]()


@settings(max_examples=60, deadline=None)
@given(seed=st.integers(0, 2**32), steps=st.integers(1, 200))
def test_everything_is_read_once_and_parents_first(seed: int, steps: int) -> None:
    history = History(Random(seed))
    for _ in range(steps):
        history.step()
    history.crash()
    while history.read_one():
        pass
    assert sorted(history.read) == sorted(history.written)
    last = {key: index for index, (key, _) in enumerate(history.read)}
    first = {key: index for index, (key, offset) in enumerate(history.read) if offset == 0}
    for parent, child_ids in history.children.items():
        assert all(last.get(parent, -1) < first.get(child, len(history.read)) for child in child_ids)
