"""Read paginated REST collections."""

from collections.abc import Callable
from typing import TypeVar

MAX_PAGE_SIZE = 1_000
"""The largest page that the server returns."""

T = TypeVar("T")


def fetch_all(fetch_page: Callable[[int, int], list[T]], limit: int | None) -> list[T]:
    """Call `fetch_page(size, offset)` until the collection ends or `limit` items are read."""
    items: list[T] = []
    while limit is None or len(items) < limit:
        size = MAX_PAGE_SIZE if limit is None else min(MAX_PAGE_SIZE, limit - len(items))
        page = fetch_page(size, len(items))
        items += page
        if len(page) < size:
            break
    return items
