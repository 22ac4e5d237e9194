"""The CPU limit of a process, from the files of its control groups."""

from collections.abc import Mapping
from pathlib import Path

import pytest

from scalable.utils.cpu_limit import read_cpu_limit_cores


def write_groups(root: Path, memberships: str, files: Mapping[str, str]) -> None:
    contents = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in {"proc/self/cgroup": memberships, **contents}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")


def version_1(group: str, quota_us: int) -> dict[str, str]:
    return {f"{group}/cpu.cfs_quota_us": str(quota_us), f"{group}/cpu.cfs_period_us": "100000"}


@pytest.mark.parametrize(
    ("memberships", "files", "cores"),
    [
        ("0::/", {"cpu.max": "50000 100000"}, 0.5),
        ("0::/", {"cpu.max": "max 100000"}, 1),
        ("0::/", {"cpu.max": "400000 100000"}, 1),
        ("0::/pod/node", {"pod/cpu.max": "10000 50000", "pod/node/cpu.max": "max 100000"}, 0.2),
        ("3:cpuset:/other\n1:cpu:/node\n0::/", version_1("cpu", -1) | version_1("cpu/node", 25_000), 0.25),
        ("3:cpuset:/other\n1:cpu:/", version_1("cpu", -1) | version_1("cpu/other", 25_000), 1),
        ("2:cpu,cpuacct:/docker/hidden", version_1("cpu", 30_000), 0.3),
    ],
)
def test_limit_is_the_lowest_quota_up_to_one_core(
    tmp_path: Path, memberships: str, files: Mapping[str, str], cores: float
) -> None:
    write_groups(tmp_path, memberships, files)
    assert read_cpu_limit_cores(tmp_path) == cores


def test_limit_follows_a_new_group_and_a_new_quota(tmp_path: Path) -> None:
    assert read_cpu_limit_cores(tmp_path) == 1

    write_groups(tmp_path, "0::/node", {"node/cpu.max": "25000 100000"})
    assert read_cpu_limit_cores(tmp_path) == 0.25

    write_groups(tmp_path, "0::/node", {"node/cpu.max": "75000 100000"})
    assert read_cpu_limit_cores(tmp_path) == 0.75
