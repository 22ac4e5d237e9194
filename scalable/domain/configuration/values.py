"""The types of the values that settings have.

A value has three forms. The plain form, such as 1209600, is stored and sent over REST. The readable form,
such as "14 days", is for files. `describe` gives words for people.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf
from typing import Any, Literal

import msgspec

from scalable.domain import visible_fields
from scalable.domain.quotas import UNLIMITED
from scalable.domain.units import Units

Kind = Literal["duration", "size", "count", "percent", "choice", "switch", "names", "fields", "object"]


class ValueType:
    """The methods raise ValueError or a ScalableError for a bad value. They never get None."""

    kind: Kind

    def validate(self, value: object) -> Any:
        """Return a plain value in its normal form, so that equal values compare equal."""
        raise NotImplementedError

    def describe(self, value: Any) -> str:
        raise NotImplementedError

    def parse(self, readable: object) -> Any:
        return self.validate(readable)

    def format(self, value: Any) -> Any:
        return value

    def rank(self, value: Any) -> float:
        """If the setting can delete data, a value of a higher rank keeps all that a lower one keeps."""
        return 0


@dataclass(frozen=True)
class Quantity(ValueType):
    """`unlimited` is the word for -1, if that value is allowed."""

    kind: Kind
    units: Units
    maximum: int
    minimum: int = 1
    unlimited: str | None = None
    is_whole: bool = True

    def validate(self, value: object) -> float:
        if isinstance(value, str):
            return self.parse(value)
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise ValueError(f"write a value such as {self.units.example}")
        if self.unlimited and value == UNLIMITED:
            return UNLIMITED

        if not self.minimum <= value <= self.maximum:
            alternative = f", or {self.unlimited}" if self.unlimited else ""
            bounds = f"{self.describe(self.minimum)} and {self.describe(self.maximum)}"
            raise ValueError(f"it must be between {bounds}{alternative}")
        if value == int(value):
            return int(value)
        if self.is_whole:
            step = self.describe(1)
            raise ValueError(
                "it must be a whole number" if step == "1" else f"it must be a multiple of {step}"
            )
        return value

    def describe(self, value: float) -> str:
        return self.unlimited if self.unlimited and value == UNLIMITED else self.units.format(value)

    def parse(self, readable: object) -> float:
        text = "off" if readable is False else str(readable)  # YAML reads an unquoted `off` as false.
        if text.strip().lower() == self.unlimited:
            return UNLIMITED
        return self.validate(self.units.parse(text))

    def format(self, value: float) -> str | float:
        return value if self.kind == "count" and value != UNLIMITED else self.describe(value)

    def rank(self, value: float) -> float:
        return inf if value == UNLIMITED else value


@dataclass(frozen=True)
class Choice(ValueType):
    """`labels` has the words for each value. The value that keeps the most data comes first."""

    labels: Mapping[str, str]
    kind: Kind = "choice"

    def validate(self, value: object) -> str:
        if not isinstance(value, str) or value not in self.labels:
            raise ValueError(f"choose from {', '.join(self.labels)}")
        return value

    def describe(self, value: str) -> str:
        return self.labels.get(value, value)

    def rank(self, value: str) -> float:
        return -list(self.labels).index(value)


class Switch(ValueType):
    kind: Kind = "switch"

    def validate(self, value: object) -> bool:
        if not isinstance(value, bool):
            raise ValueError("it must be true or false")
        return value

    def parse(self, readable: object) -> bool:
        if readable in ("on", "off"):
            return readable == "on"
        return self.validate(readable)

    def describe(self, value: bool) -> str:
        return "on" if value else "off"

    def rank(self, value: bool) -> float:
        return value


@dataclass(frozen=True)
class Names(ValueType):
    """A set of names, as a sorted list. `check` returns a valid name."""

    check: Callable[[str], str]
    max_count: int
    kind: Kind = "names"

    def validate(self, value: object) -> list[str]:
        names = set(convert(value, list[str]))
        if not 0 < len(names) <= self.max_count:
            raise ValueError(f"list between 1 and {self.max_count} names")
        return sorted(map(self.check, names))

    def describe(self, value: list[str]) -> str:
        return ", ".join(value)


@dataclass(frozen=True)
class MessageParts(Names):
    """The entries of `VisibleFields`. A text can list them with commas."""

    check: Callable[[str], str] = visible_fields.check_entry
    max_count: int = visible_fields.MAX_ENTRIES
    kind: Kind = "fields"

    def validate(self, value: object) -> list[str]:
        listed = visible_fields.split_entries(value) if isinstance(value, str) else value
        entries = super().validate([visible_fields.NONE] if listed == [] else listed)
        if visible_fields.NONE in entries and len(entries) > 1:
            raise ValueError(f"write either {visible_fields.NONE} or the fields")
        return entries


@dataclass(frozen=True)
class Fields(ValueType):
    """A JSON object. The `kept` keys are not configuration, so they stay unless a new value has them."""

    check: Callable[[object], Mapping[str, Any]]
    kept: tuple[str, ...] = ()
    kind: Kind = "object"

    def validate(self, value: object) -> dict[str, Any] | None:
        # Storing a value turns its tuples into lists.
        return msgspec.json.decode(msgspec.json.encode(self.check(value))) or None

    def describe(self, value: Mapping[str, Any]) -> str:
        return ", ".join(f"{key}: {_describe_json(value[key])}" for key in sorted(value))


def _describe_json(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def convert(value: object, shape: Any) -> Any:
    """Return JSON as an instance of `shape`. Raises ValueError."""
    try:
        return msgspec.convert(value, shape)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)[:200]) from None
