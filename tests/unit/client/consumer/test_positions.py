"""`Positions` tracks the assignment generation of each entry."""

import copy
import pickle
from typing import Any

import pytest

from scalable.client.consumer.stream.consumer import Positions
from scalable.client.consumer.stream.receive_queue import RangePosition
from scalable.domain.subscriptions.key_ranges import KeyRange

ROWS = [RangePosition(KeyRange(0), 1, 10), RangePosition(KeyRange(1), 2, 20)]


def test_copies_keep_the_generations() -> None:
    positions = Positions(ROWS)
    for each in (copy.copy(positions), copy.deepcopy(positions), pickle.loads(pickle.dumps(positions))):
        assert each == {0: 10, 1: 20}
        assert each.ranges == tuple(ROWS)


def test_dict_operations_that_would_lose_the_generations_fail() -> None:
    positions: Any = Positions(ROWS)
    with pytest.raises(AttributeError):
        positions.copy()
    with pytest.raises(TypeError):
        positions | positions
    with pytest.raises(TypeError):
        positions[0] = 11
