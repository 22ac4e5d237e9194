"""Build Go programs that conda-forge does not have. Go checks each module against its checksum database."""

import os
import shutil
import subprocess
from pathlib import Path

from launch.programs import install
from launch.template import cached_template

GO_PACKAGE = "go-nocgo==1.26.3"
QUICK_BUILD = ("-gcflags=all=-N -l -dwarf=false", "-ldflags=-s")
"""The programs run for seconds, so optimizing them would cost more time than it saves."""


def build_program(package: str, version: str) -> Path:
    """Return the program from the cache. The first call builds it."""
    name = package.rpartition("/")[2]

    def build(directory: Path) -> None:
        go = shutil.which("go") or install("go", GO_PACKAGE, alternative="install Go") / "bin" / "go"
        environment = {**os.environ, "GOBIN": str(directory), "CGO_ENABLED": "0", "GOGC": "400"}
        subprocess.run([go, "install", *QUICK_BUILD, f"{package}@v{version}"], env=environment, check=True)

    with cached_template(name, version, build) as directory:
        return directory / name
