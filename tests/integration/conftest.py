"""REST fixtures. They import lazily, because Django is not set up when pytest loads this file."""

from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from tests.support.rest.client import Orders, Rest


@pytest.fixture
def rest(db: None) -> Rest:
    """A REST client with the superuser role."""
    from tests.support.rest.client import Rest

    return Rest()


@pytest.fixture
def orders(rest: Rest) -> Orders:
    """The topic `orders` with a segment in each state."""
    from tests.support.rest.client import make_orders

    return make_orders(rest)
