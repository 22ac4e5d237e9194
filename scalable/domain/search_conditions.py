"""The conditions of a search on a JSON field or a property, such as `country!=DE` or `total>=100`."""

import json
import operator
import re
from collections.abc import Iterable
from decimal import Decimal
from typing import NamedTuple

_ORDERINGS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
_CONDITION = re.compile(r"(?P<name>[^=<>]*?)(?P<operator>!=|<=|>=|[=<>])(?P<value>.*)", re.DOTALL)
_NUMBER = re.compile(r"-?[0-9]+(\.[0-9]+)?([eE][+-]?[0-9]{1,9})?")
_FRACTION = re.compile(r"-?[0-9]+\.[0-9]+")
_NEEDS_QUOTES = re.compile(r"""[=<>!~'"\s]""")
"""If such a start were part of the value, `a==1`, `a<>1` and `a='x'` would silently find nothing."""
_SECOND_CONDITION = re.compile(r"(\s(and|or)\s|&&|\|\|)\s*[^\s=<>&|]+\s*!?[=<>]", re.IGNORECASE)
"""If this were part of the value, `a!=1 and b>2` would silently find everything."""


class JsonNumber(str):
    """The text of a number in a JSON value. Unlike the strings "7.0" and "7", 7.0 and 7 are equal."""

    __slots__ = ()


class Condition(NamedTuple):
    """A comparison of the field or property `name` with `value`."""

    name: str
    value: str
    operator: str = "="

    @property
    def required_text(self) -> str:
        """What JSON without escapes must contain to meet the condition."""
        return _trim_fraction(self.value) if self.operator == "=" else ""

    def is_met(self, texts: Iterable[str]) -> bool:
        """Judge what a message has under the name: no text if it is absent, and several for an array."""
        if self.operator == "=":
            return any(map(self._equals, texts))
        if self.operator == "!=":
            return not any(map(self._equals, texts))

        compare = _ORDERINGS[self.operator]
        limit = Decimal(self.value)
        return any(compare(Decimal(text), limit) for text in texts if _NUMBER.fullmatch(text))

    def _equals(self, text: str) -> bool:
        if isinstance(text, JsonNumber):
            return _trim_fraction(text) == _trim_fraction(self.value)
        return text == self.value


def parse_condition(text: str) -> Condition:
    """Read a name, an operator and a value, which may be a JSON string. Raises ValueError with a remedy."""
    match = _CONDITION.fullmatch(text)
    if match is None or not match["name"]:
        raise ValueError("write a name, one of = != < <= > >= and a value, such as country!=DE")

    name, value = match["name"], match["value"]
    if value.startswith('"'):
        value = _unquote(value)
    elif _NEEDS_QUOTES.match(value):
        raise ValueError("use one of = != < <= > >= without spaces, or put the value in double quotes")
    elif _SECOND_CONDITION.search(value):
        raise ValueError("write one condition, or put the value in double quotes")

    if name[-1] == "~" or name[-1].isspace():
        raise ValueError("use one of = != < <= > >= without spaces")
    if match["operator"] in _ORDERINGS and not _NUMBER.fullmatch(value):
        raise ValueError(f"{match['operator']} compares only numbers, such as 100 or 0.5")
    return Condition(name, value, match["operator"])


def format_equality(name: str, value: str) -> str:
    """Write the condition that a field or property has exactly this value."""
    needs_quotes = _NEEDS_QUOTES.match(value) or _SECOND_CONDITION.search(value)
    return f"{name}={json.dumps(value) if needs_quotes else value}"


def _trim_fraction(text: str) -> str:
    """Turn 9.50 into 9.5, and 7.0 into 7."""
    return text.rstrip("0").removesuffix(".") if _FRACTION.fullmatch(text) else text


def _unquote(text: str) -> str:
    try:
        return str(json.loads(text))
    except ValueError:
        raise ValueError("a value in double quotes must be a JSON string") from None
