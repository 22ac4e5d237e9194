"""`./run check`: check formatting, lint, types, import contracts, migrations and the documentation."""

import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from launch.processes.process import ROOT

TOOLS = Path(sys.executable).parent
# `makemigrations` warns when no database is running, but this check does not need one.
STEPS: tuple[tuple[str, tuple[str, ...]], ...] = (
    ("format", ("ruff", "format", "--check", "--quiet", ".")),
    ("lint", ("ruff", "check", "--quiet", ".")),
    ("types", ("mypy",)),
    ("imports", ("lint-imports", "--no-logo")),
    (
        "migrations",
        ("python", "-W", "ignore::RuntimeWarning", "manage.py", "makemigrations", "--check", "--dry-run"),
    ),
    ("docs", ("mkdocs", "build", "--strict")),
)


def main(argv: Sequence[str]) -> int:
    """Run the named steps, or all of them. Return 1 if a step fails."""
    chosen = [step for step in STEPS if not argv or step[0] in argv]
    return 1 if [name for name, command in chosen if not _passes(name, command)] else 0


def _passes(name: str, command: Sequence[str]) -> bool:
    started_at = time.monotonic()
    print(f"{name} ...", flush=True)
    result = subprocess.run([TOOLS / command[0], *command[1:]], cwd=ROOT, check=False)
    state = "ok" if result.returncode == 0 else "FAILED"
    print(f"{name}: {state} ({time.monotonic() - started_at:.1f} s)", flush=True)
    return result.returncode == 0
