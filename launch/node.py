"""Install Node.js and npm packages. Only the checks and the tests need them."""

import fcntl
import hashlib
import os
import shutil
import subprocess
from pathlib import Path

from launch.processes.process import ROOT
from launch.programs import MARKER, install, programs_home

NODE_PACKAGE = "nodejs==26.10.0"
TYPESCRIPT_LOCK = ROOT / "locks" / "typescript"


def install_node() -> Path:
    """Return the folder of Node.js."""
    return install("nodejs", NODE_PACKAGE)


def install_tsc() -> list[Path]:
    """Return the command that starts TypeScript's compiler."""
    packages = install_packages("typescript", TYPESCRIPT_LOCK)
    return [install_node() / "bin/node", packages / "node_modules/.bin/tsc"]


def install_packages(name: str, source: Path) -> Path:
    """Install npm packages unless they are present, and return the folder that has their `node_modules`.

    Args:
        name: Names the folder.
        source: The folder with `package.json` and `package-lock.json`.
    """
    programs = install_node() / "bin"
    digest = hashlib.sha256((source / "package-lock.json").read_bytes()).hexdigest()[:12]
    directory = programs_home() / f"{name}-{digest}"
    directory.mkdir(exist_ok=True)

    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if (directory / MARKER).exists():
            return directory

        for file in ("package.json", "package-lock.json"):
            shutil.copy(source / file, directory)
        subprocess.run(
            [programs / "npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", "--fetch-timeout=60000"],
            cwd=directory,
            env={**os.environ, "PATH": f"{programs}{os.pathsep}{os.environ['PATH']}"},
            timeout=600,
            check=True,
        )
        (directory / MARKER).touch()
    return directory
