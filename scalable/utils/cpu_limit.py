"""Read the CPU limit that Docker, Kubernetes or systemd gives this process through a Linux control group."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath


def read_cpu_limit_cores(root: Path = Path("/")) -> float:
    """Return the cores that a node can use now: one, or the lowest quota of its control groups if less.

    The quota and the group can change while the process runs, so do not keep the result for long.
    """
    quotas = [1.0]
    for group in _list_groups(root):
        # A container sees only the end of its path, and a group without a quota has "max" or no file.
        with suppress(OSError, ValueError):
            quotas.append(_read_quota_cores(group))

    return min(quota for quota in quotas if quota > 0)  # Version 1 writes -1 for no quota.


def _list_groups(root: Path) -> Iterator[Path]:
    """Yield the directories of the process's CPU group and of its ancestors."""
    try:
        memberships = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:  # Not Linux
        return

    for membership in memberships:
        _, controllers, path = membership.split(":", 2)
        if not controllers:  # Version 2
            mount = root / "sys/fs/cgroup"
        elif "cpu" in controllers.split(","):
            mount = root / "sys/fs/cgroup/cpu"
        else:
            continue

        group = PurePosixPath(path.lstrip("/"))
        yield from (mount / directory for directory in (group, *group.parents))


def _read_quota_cores(group: Path) -> float:
    if (group / "cpu.max").exists():
        quota_us, period_us = (group / "cpu.max").read_text().split()
    else:
        quota_us = (group / "cpu.cfs_quota_us").read_text()
        period_us = (group / "cpu.cfs_period_us").read_text()
    return int(quota_us) / int(period_us)
