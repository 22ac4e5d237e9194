"""Quantities as people write them. `parse(format(value))` is always exactly `value`."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from fractions import Fraction

_QUANTITY = re.compile(r"([0-9]{1,20}(?:\.[0-9]{1,400})?) *([a-z%]*)")
_THOUSANDS = re.compile(r"^[1-9][0-9]{0,2}(,[0-9]{3})+(?![0-9,])")
_BITS = re.compile(r"[KMGT]i?b$")


@dataclass(frozen=True, slots=True)
class Units:
    """The units of one kind of quantity. `sizes` has those that `format` uses, largest first."""

    example: str
    sizes: Mapping[str, int]
    aliases: Mapping[str, int] = field(default_factory=dict)
    ambiguous: Mapping[str, str] = field(default_factory=dict)
    """The units that people read in different ways, with the advice for each."""

    @property
    def accepted(self) -> dict[str, int]:
        """The size of each unit that `parse` accepts, in lower case."""
        sizes = {unit.lower(): size for unit, size in {**self.sizes, **self.aliases}.items()}
        return sizes | {_singular(unit).lower(): size for unit, size in self.sizes.items()}

    def parse(self, text: str) -> int | float:
        """Return the quantity in the smallest unit. Raises ValueError."""
        text = _THOUSANDS.sub(lambda number: number[0].replace(",", ""), text.strip())
        if text.startswith("-"):
            raise ValueError(f"it cannot be negative; write a value such as {self.example}")
        if "B" in self.sizes and (bits := _BITS.search(text)):
            raise ValueError(f"{bits[0]} means bits; divide by 8, and write bytes, such as MB")

        match = _QUANTITY.fullmatch(text.lower())
        if match and match[2] in self.ambiguous:
            raise ValueError(self.ambiguous[match[2]])

        sizes = self.accepted
        if not match or match[2] not in sizes:
            raise ValueError(f"write a value such as {self.example}")

        value = Fraction(match[1]) * sizes[match[2]]
        return int(value) if value.denominator == 1 else float(value)

    def format(self, value: float) -> str:
        """Write a quantity in the largest unit that divides it."""
        *_, smallest = self.sizes
        if value != int(value):
            return f"{Decimal(repr(value)):f} {smallest}"

        dividing = (unit for unit, size in self.sizes.items() if value and value % size == 0)
        unit = next(dividing, smallest)
        amount = int(value) // self.sizes[unit]

        space = " " if unit.isalpha() else ""
        return f"{amount}{space}{_singular(unit) if amount == 1 else unit}"


def _singular(unit: str) -> str:
    return unit.removesuffix("s")


DURATION = Units(
    "30 minutes or 7 days",
    {"days": 86_400, "hours": 3_600, "minutes": 60, "seconds": 1},
    aliases={"weeks": 604_800, "week": 604_800, "w": 604_800, "d": 86_400, "h": 3_600, "min": 60, "s": 1},
    ambiguous={"m": "m could mean minutes or months; write min for minutes, or a number of days"},
)
SIZE = Units(
    "500 MB or 10 GiB",
    {
        "TiB": 2**40,
        "TB": 10**12,
        "GiB": 2**30,
        "GB": 10**9,
        "MiB": 2**20,
        "MB": 10**6,
        "KiB": 2**10,
        "kB": 10**3,
        "B": 1,
    },
)
COUNT = Units("100", {"": 1})
PERCENT = Units("80%", {"%": 1}, aliases={"": 1})


def format_time(at_ms: int) -> str:
    return f"{datetime.fromtimestamp(at_ms // 1000, UTC):%Y-%m-%d at %H:%M} UTC"
