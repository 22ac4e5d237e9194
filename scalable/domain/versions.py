"""The version of this code, and the versions that may run together with it. See docs/design/upgrades.md."""

import re

VERSION = "0.3.0"
OLDEST_COMPATIBLE_VERSION = "0.3.0"
"""Usually the first release of the previous minor version. Version 0.2 cannot read pending messages."""


def is_older(version: str, other: str) -> bool:
    """Compare two versions by their numbers. An empty version is older than all others."""
    return _parse(version) < _parse(other)


def _parse(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"[0-9]{1,9}", version)[:3]))
