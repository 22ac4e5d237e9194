"""Narrow the type of message values."""


def non_null(value: bytes | None) -> bytes:
    assert value is not None
    return value
