"""Limit a node's CPU time with a Linux control group, as Docker and Kubernetes do."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

from launch.processes.process import LaunchError
from tools.bench.harness import Bench
from tools.sandbox import LiveNode

ROOT = Path("/sys/fs/cgroup")
PERIOD_US = 100_000
"""The kernel's default."""


@contextmanager
def limited_node(bench: Bench, *, cores: float, replaces: LiveNode | None = None) -> Iterator[LiveNode]:
    """Start a node, and limit it once it is ready. Stop it and remove its group afterwards.

    If the node `replaces` another, that one is stopped first, and the new one gets its addresses.
    """
    name = f"scalable-bench-{uuid4().hex[:12]}"
    if (ROOT / "cgroup.controllers").exists():  # Version 2
        quota_file = ROOT / name / "cpu.max"
        unlimited = "max"
    else:
        quota_file = ROOT / "cpu" / name / "cpu.cfs_quota_us"
        unlimited = "-1"

    with ExitStack() as stack:
        try:
            quota_file.parent.mkdir()
            stack.callback(quota_file.parent.rmdir)
            quota_file.write_text(str(round(cores * PERIOD_US)))
        except OSError as error:
            raise LaunchError(
                f"cannot limit the CPU time of a node: {error}",
                f"run this scenario as root on Linux, with a writable {ROOT}. "
                "With cgroup v2, its cgroup.subtree_control must list `cpu`",
            ) from error

        if replaces is None:
            node = bench.node()
        else:
            replaces.process.stop()
            node = replace(replaces, process=bench.processes.run(replaces.process.spec))

        stack.callback(node.process.stop)
        stack.callback(quota_file.write_text, unlimited)
        quota_file.with_name("cgroup.procs").write_text(str(node.process.pid))
        yield node
