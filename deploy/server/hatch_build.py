"""Select the files of the server wheel: the whole product except what the client wheel contains."""

import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

ROOT = Path(__file__).resolve().parents[2]
REPOSITORY_COMMANDS = (
    "__main__.py",
    "check.py",
    "commands.py",
    "demo",
    "manage.py",
    "node.py",
    "replication",
    "testing.py",
    "traffic.py",
)
"""The parts of the launcher that only `./run` uses. `scalable-topics-dev` needs the rest."""


class ServerFiles(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        subprocess.run([sys.executable, "-m", "webui.bundle"], cwd=ROOT, check=True)
        client = tomllib.loads((ROOT / "pyproject.toml").read_text())
        client_paths = client["tool"]["hatch"]["build"]["targets"]["wheel"]["only-include"]
        launcher = [path for path in (ROOT / "launch").iterdir() if path.name not in REPOSITORY_COMMANDS]
        for path in [
            *(ROOT / "scalable").iterdir(),
            *launcher,
            ROOT / "spark",
            ROOT / "tasks",
            ROOT / "webui",
        ]:
            name = path.relative_to(ROOT).as_posix()
            if name not in client_paths and path.name != "__pycache__":
                build_data["force_include"][str(path)] = name
