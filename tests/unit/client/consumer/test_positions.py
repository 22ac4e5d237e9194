"""`Positions` tracks the assignment generation of each entry."""

import copy
import pickle

from scalable.client.consumer.stream.consumer import Positions

OLD_ROWS = [(0, 1, 10), (1, 1, 20)]
OLD = Positions(OLD_ROWS)
NEW = Positions([(1, 2, 21), (2, 1, 5)])


def test_update_copies_generations() -> None:
    updated, joined = Positions(OLD_ROWS), Positions(OLD_ROWS)
    updated.update(NEW)
    joined |= NEW
    for positions in (updated, joined):
        assert positions == {0: 10, 1: 21, 2: 5}
        assert positions.generations == {0: 1, 1: 2, 2: 1}


def test_manual_assignment_clears_generation() -> None:
    positions = Positions(OLD_ROWS)
    positions[0] = 11
    positions.update({1: 22})
    assert positions == {0: 11, 1: 22}
    assert positions.generations == {}


def test_copies_are_independent() -> None:
    positions = Positions(OLD_ROWS)
    for copied in (copy.copy(positions), copy.deepcopy(positions)):
        assert copied == positions
        assert copied.generations == OLD.generations
        copied[0] = 11
    positions |= positions
    assert positions.generations == OLD.generations
    assert positions == OLD


def test_pickle_preserves_generations() -> None:
    read = pickle.loads(pickle.dumps(OLD))
    assert read == OLD
    assert read.generations == OLD.generations
