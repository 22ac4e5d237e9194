"""Install Beam and its Prism runner into the cache, for the extended tests."""

import hashlib
import re
import shutil
import subprocess
import sys
from pathlib import Path

from launch.ports import free_port
from launch.processes.process import ProcessSpec
from launch.template import cached_template
from tools.go import build_program
from tools.lock import lock_path
from tools.sandbox import ProcessFactory

PRISM_MODULE = "github.com/apache/beam/sdks/v2/go/cmd/prism"


def beam_python() -> Path:
    """Return an interpreter that has Beam and the client's dependencies, but not the client itself."""
    lock, base = lock_path("beam"), Path(sys.executable).resolve()

    def build(directory: Path) -> None:
        uv = shutil.which("uv", path=Path(sys.executable).parent) or "uv"
        subprocess.run([uv, "venv", "--quiet", "--python", base, directory], check=True)
        options = ["--quiet", "--system-certs", "--require-hashes", "--no-deps", "--python", str(directory)]
        subprocess.run([uv, "pip", "install", *options, "--requirement", lock], check=True)

    fingerprint = hashlib.sha256(lock.read_bytes() + bytes(base)).hexdigest()[:16]
    with cached_template("beam", fingerprint, build) as directory:
        return directory / "bin" / "python"


def prism() -> Path:
    """Return the runner's program. The first call builds it, which takes minutes."""
    (version,) = re.findall(r"^apache-beam==(\S+)", lock_path("beam").read_text(), re.MULTILINE)
    return build_program(PRISM_MODULE, version)


def start_prism(processes: ProcessFactory) -> list[str]:
    """Start a runner, and return the options of a pipeline that runs on it in the submitting process."""
    port = free_port()
    argv = (str(prism()), f"--job_port={port}", "--serve_http=false")
    processes.run(ProcessSpec(name="prism", argv=argv))
    return ["--runner=PortableRunner", f"--job_endpoint=localhost:{port}", "--environment_type=LOOPBACK"]


if __name__ == "__main__":
    beam_python()
    prism()
