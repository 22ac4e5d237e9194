"""Narrow the type of optional values."""

from typing import TypeVar

T = TypeVar("T")


def non_null(value: T | None) -> T:
    assert value is not None
    return value
