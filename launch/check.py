"""`./run check`: check the code, its support of Windows, migrations, OpenAPI, compatibility and the docs."""

import argparse
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from launch.node import install_tsc
from launch.processes.process import ROOT
from launch.programs import install

BIOME_PACKAGE = "biome==2.4.10"
JAVASCRIPT_TOOLS = ("biome", "tsc")
"""These run in `webui/`, which has their configuration."""
SCRIPTS = ". ../examples ../tests"
WINDOWS_CODE = "scalable/cli scalable/client scalable/domain scalable/outbox scalable/wire"
"""What must also run on Windows, which lacks many system calls and has another default encoding."""
STEPS = {
    "format": ["ruff format --check --quiet .", f"biome format {SCRIPTS}"],
    "lint": ["ruff check --quiet .", f"biome check --formatter-enabled=false --error-on-warnings {SCRIPTS}"],
    "types": [
        "mypy",
        "python -m tools.api_types",
        "tsc",
        "tsc --project tsconfig.pages.json",
        "python -m tools.strict_types",
    ],
    "portability": [
        # This rule refuses to open a text file without an encoding.
        f"ruff check --quiet --preview --select PLW1514 {WINDOWS_CODE}",
        f"mypy --platform win32 --no-warn-unreachable --cache-dir .mypy_cache/win32 {WINDOWS_CODE}",
    ],
    "imports": ["lint-imports --no-logo"],
    # `makemigrations` warns when no database is running, but this check does not need one.
    "migrations": ["python -W ignore::RuntimeWarning manage.py makemigrations --check --dry-run"],
    "openapi": ["python -m tools.openapi"],
    "compatibility": ["python -m tools.releases"],
    "docs": ["python -m tools.docs", "mkdocs build --strict"],
}
FIXES = [
    "ruff check --fix-only --quiet .",
    "ruff format --quiet .",
    f"biome check --write {SCRIPTS}",
    "python -m tools.docs --write",
]


def main(argv: Sequence[str]) -> int:
    """Run the named steps, or all of them. Return 1 if a step fails."""
    parser = argparse.ArgumentParser(prog="./run check", allow_abbrev=False)
    parser.add_argument("steps", nargs="*", metavar="STEP", help=f"{', '.join(STEPS)} (default: all)")
    parser.add_argument(
        "--fix",
        action="store_true",
        help="only format the code, apply safe lint fixes and regenerate the docs",
    )
    options = parser.parse_args(argv)
    if unknown := [name for name in options.steps if name not in STEPS]:
        parser.error(f"unknown step {unknown[0]!r}; choose from {', '.join(STEPS)}")
    chosen = {"fix": FIXES} if options.fix else {name: STEPS[name] for name in options.steps or STEPS}
    return 1 if [name for name, commands in chosen.items() if not _passes(name, commands)] else 0


def _passes(name: str, commands: Sequence[str]) -> bool:
    started_at = time.monotonic()
    print(f"{name} ...", flush=True)
    statuses = [
        subprocess.call(
            [*_locate(program), *arguments], cwd=ROOT / "webui" if program in JAVASCRIPT_TOOLS else ROOT
        )
        for program, *arguments in map(str.split, commands)
    ]
    state = "FAILED" if any(statuses) else "ok"
    print(f"{name}: {state} ({time.monotonic() - started_at:.1f} s)", flush=True)
    return not any(statuses)


def _locate(program: str) -> list[Path]:
    """Return the command that starts a program. The JavaScript tools are installed on first use."""
    if program == "biome":
        return [install("biome", BIOME_PACKAGE) / "bin/biome"]
    if program == "tsc":
        return install_tsc()
    return [Path(sys.executable).parent / program]
