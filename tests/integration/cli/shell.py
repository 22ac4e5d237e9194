"""Run the Bash examples in docs/how-to/cli.md."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.processes import LiveNode

PAGE = ROOT / "docs" / "how-to/cli.md"
BLOCK = re.compile(r"^```bash\n(.*?)^```$", re.MULTILINE | re.DOTALL)
ID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")

USER_SETTINGS = frozenset({"SCALABLE_TOKEN", "SCALABLE_TOKEN_FILE", "SCALABLE_CONFIG"})


def find_example(group: str) -> str:
    """Return the example that captures an id from the given command group."""
    (found,) = [
        block
        for block in BLOCK.findall(PAGE.read_text())
        if f"id=$(scalable-topics -o json {group} " in block
    ]
    return str(found)


def run_block(
    block: str, node: LiveNode, *, folder: Path, token_file: Path, timeout_seconds: float = 480.0
) -> str:
    """Run an example without the developer's own CLI settings and return its output.

    Every command must succeed. Keep `timeout_seconds` below the test's timeout.
    """
    if shutil.which("jq") is None:
        pytest.skip("jq is not installed")
    token_file.write_text(node.admin_token + "\n")
    token_file.chmod(0o600)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    run = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", block],
        cwd=folder,
        env={
            **{name: value for name, value in os.environ.items() if name not in USER_SETTINGS},
            "PATH": path,
            "XDG_CONFIG_HOME": str(token_file.parent / "none"),
            "SCALABLE_URL": node.url,
            "SCALABLE_TOKEN_FILE": str(token_file),
        },
        capture_output=True,
        text=True,
        timeout=timeout_seconds,
        check=False,
    )
    assert run.returncode == 0, run.stderr
    return run.stdout + run.stderr
