"""Check the console's modules with TypeScript's strict options, except those in `webui/loosely_typed.txt`.

TypeScript applies an option to all imported files or to none, so this selects among its errors.
"""

import re
import subprocess
import sys
from pathlib import Path

from launch.node import install_tsc
from launch.processes.process import ROOT

CONSOLE = ROOT / "webui"
MODULES = "static/webui/js/"


def main() -> int:
    command: list[Path | str] = [*install_tsc(), "--project", "tsconfig.strict.json", "--pretty", "false"]
    result = subprocess.run(command, cwd=CONSOLE, stdout=subprocess.PIPE, encoding="utf-8", check=False)
    if result.returncode and not result.stdout:
        return result.returncode

    exempt = set((CONSOLE / "loosely_typed.txt").read_text(encoding="utf-8").splitlines())
    # An error starts with its file and position, and goes on in indented lines.
    errors = re.findall(r"^\S.*(?:\n .*)*", result.stdout, flags=re.MULTILINE)
    remaining = [error for error in errors if error.partition("(")[0].removeprefix(MODULES) not in exempt]

    for error in remaining:
        print(error)
    return 1 if remaining else 0


if __name__ == "__main__":
    sys.exit(main())
