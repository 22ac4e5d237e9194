"""The version of this code, and the versions that may run together with it. See docs/design/failures.md."""

import re

VERSION = "0.10.0"
OLDEST_COMPATIBLE_VERSION = "0.9.0"
"""The oldest release that works with this one: on the same database, as the SDK's server or as a peer."""


def is_older(version: str, other: str) -> bool:
    """Compare two versions by their numbers. An empty version is older than all others."""
    return _parse(version) < _parse(other)


def can_migrate_beside(running: str, build: str) -> bool:
    """Return whether a process of the build `running` keeps working when `build` migrates the database.

    A build with an unreleased schema has a suffix, as in `0.4.0+1a2b3c4d`. No later schema is checked
    against it.
    """
    if running == build:
        return True
    is_released = "+" not in running
    return is_released and is_older(running, build) and not is_older(running, OLDEST_COMPATIBLE_VERSION)


def _parse(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"[0-9]{1,9}", version)[:3]))
