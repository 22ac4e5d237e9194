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
_NEEDS_QUOTES = re.compile(r"""[=<>!~'"\s]""")
"""If such a start were part of the value, `a==1`, `a<>1` and `a='x'` would silently find nothing."""


class Condition(NamedTuple):
    """A comparison of the field or property `name` with `value`."""

    name: str
    value: str
    operator: str = "="

    def is_met(self, texts: Iterable[str]) -> bool:
        """Judge what a message has under the name: no text if it is absent, and several for an array."""
        if self.operator == "=":
            return self.value in texts
        if self.operator == "!=":
            return self.value not in texts

        compare = _ORDERINGS[self.operator]
        limit = Decimal(self.value)
        return any(compare(Decimal(text), limit) for text in texts if _NUMBER.fullmatch(text))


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

    if name[-1] == "~" or name[-1].isspace():
        raise ValueError("use one of = != < <= > >= without spaces")
    if match["operator"] in _ORDERINGS and not _NUMBER.fullmatch(value):
        raise ValueError(f"{match['operator']} compares only numbers, such as 100 or 0.5")
    return Condition(name, value, match["operator"])


def format_equality(name: str, value: str) -> str:
    """Write the condition that a field or property has exactly this value."""
    return f"{name}={json.dumps(value) if _NEEDS_QUOTES.match(value) else value}"


def _unquote(text: str) -> str:
    try:
        return str(json.loads(text))
    except ValueError:
        raise ValueError("a value in double quotes must be a JSON string") from None
