r"""The parts of a message that a role with the `inspect` permission sees. All other parts are *hidden*.

An *entry* names one part: `key`, `properties.NAME`, or a path such as `value.customer.id`. A backslash
escapes a dot, a comma or a backslash in a name.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass

KEY = "key"
NONE = "none"
"""The only entry of a list that shows nothing. A topic with an empty list would inherit its namespace's."""
MAX_ENTRIES = 100
MAX_ENTRY_CHARACTERS = 200
MAX_DEPTH = 16

Path = tuple[str, ...]

_NAME = r"(?:\\[\\.,]|[^\\.,])+"
_ENTRY = re.compile(rf"{KEY}|{NONE}|(?:properties|value)(?:\.{_NAME})+")


@dataclass(frozen=True, slots=True)
class VisibleFields:
    """A path shows text, numbers, booleans, nulls and lists of them, but never the fields of a record."""

    has_key: bool = False
    properties: frozenset[str] = frozenset()
    paths: frozenset[Path] = frozenset()

    @classmethod
    def parse(cls, entries: Iterable[str]) -> VisibleFields:
        """Read valid entries."""
        parts = [_split(entry) for entry in entries]
        return cls(
            has_key=(KEY,) in parts,
            properties=frozenset(".".join(names[1:]) for names in parts if names[0] == "properties"),
            paths=frozenset(names[1:] for names in parts if names[0] == "value"),
        )

    def __and__(self, other: VisibleFields) -> VisibleFields:
        return VisibleFields(
            self.has_key and other.has_key, self.properties & other.properties, self.paths & other.paths
        )

    @property
    def entries(self) -> list[str]:
        key = [KEY] if self.has_key else []
        properties = [_join("properties", *name.split(".")) for name in self.properties]
        return [*key, *sorted(properties), *sorted(_join("value", *path) for path in self.paths)]

    def find_paths(self, dotted_name: str) -> frozenset[Path]:
        """Return the paths that a search's condition can mean, because that has no escapes."""
        return frozenset(path for path in self.paths if ".".join(path) == dotted_name)


NOTHING = VisibleFields()


def split_entries(text: str) -> list[str]:
    """Split a list whose entries are separated by commas or line breaks."""
    entries = (entry.strip() for entry in re.findall(r"(?:\\.|[^,\n])+", text))
    return [entry for entry in entries if entry]


def check_entry(entry: str) -> str:
    """Return `entry`, or raise ValueError."""
    if len(entry) > MAX_ENTRY_CHARACTERS or not entry.isprintable():
        raise ValueError(f"an entry has at most {MAX_ENTRY_CHARACTERS} characters, which must be printable")
    if not _ENTRY.fullmatch(entry):
        raise ValueError(f"write key, properties.NAME or value.PATH instead of {entry!r}")

    names = _split(entry)
    if any(name == "*" or name.endswith("]") for name in names):
        raise ValueError(
            "name each field, without * or []. A path such as value.items.sku passes through lists"
        )
    if re.search(r" (value|properties)\.", entry):
        raise ValueError("separate the entries with commas")
    if len(names) > MAX_DEPTH + 1:
        raise ValueError(f"a path has at most {MAX_DEPTH} names")
    return entry


def _split(entry: str) -> Path:
    return tuple(re.sub(r"\\(.)", r"\1", name) for name in re.findall(_NAME, entry))


def _join(*names: str) -> str:
    return ".".join(re.sub(r"[\\.,]", r"\\\g<0>", name) for name in names)
