"""Retention expiry, and the inheritance of settings from instance to namespace to topic."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Generic, TypeVar

Value = TypeVar("Value")

INFINITE_RETENTION_SECONDS = -1
"""The retention value that disables deletion."""


class SettingSource(StrEnum):
    """The level that provides a setting."""

    TOPIC = "topic"
    NAMESPACE = "namespace"
    DEFAULT = "default"


@dataclass(frozen=True, slots=True)
class Resolved(Generic[Value]):
    """The effective value of a setting and its source."""

    value: Value
    source: SettingSource


def resolve(topic: Value | None, namespace: Value | None, default: Value) -> Resolved[Value]:
    """Return the first of `topic`, `namespace` and `default` that is not None."""
    if topic is not None:
        return Resolved(topic, SettingSource.TOPIC)
    if namespace is not None:
        return Resolved(namespace, SettingSource.NAMESPACE)
    return Resolved(default, SettingSource.DEFAULT)


def is_past_retention(retention_seconds: float, *, since_ms: int, now_ms: int) -> bool:
    """Return whether at least `retention_seconds` have passed since `since_ms`.

    A retention of 0 expires immediately, and -1 never expires.
    """
    if retention_seconds < 0:
        return False
    return now_ms - since_ms >= retention_seconds * 1000
