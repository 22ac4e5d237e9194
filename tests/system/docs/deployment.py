"""Parse the commands in the deployment guide, the systemd units and the container files."""

import configparser
import re
import shlex
from pathlib import Path
from typing import Any

import yaml

from tests.support.paths import ROOT

DEPLOYMENT = ROOT / "docs" / "how-to/deployment.md"
UNITS = ROOT / "deploy" / "systemd"
COMPOSE = ROOT / "deploy" / "container" / "compose.yaml"
BLOCK = re.compile(r"^```(?P<language>\w+)\n(?P<text>.*?)^```$", re.MULTILINE | re.DOTALL)
SERVER = "scalable-topics-server"
PROCESSES = {
    "node": "serve",
    "worker": "worker",
    "beat": "beat",
    "replicator": "replicate",
    "load-report": "report_load",
}
"""Maps each process to its command."""


def blocks(language: str) -> list[str]:
    """Return the guide's code blocks in a language."""
    return [
        found["text"] for found in BLOCK.finditer(DEPLOYMENT.read_text()) if found["language"] == language
    ]


def find_block(process: str) -> str:
    """Return the code block that starts a process."""
    (found,) = [text for text in blocks("bash") if f"{SERVER} {PROCESSES[process]}" in text]
    return found


def parse_arguments(command: str) -> list[str]:
    """Return the arguments after `scalable-topics-server`."""
    program, *arguments = shlex.split(re.sub(r"\\\n", " ", command))
    assert Path(program).name == SERVER
    return arguments


def documented_command(process: str) -> list[str]:
    return parse_arguments(find_block(process).partition("exec ")[2])


def read_unit(process: str) -> configparser.SectionProxy:
    """Return the unit's `[Service]` section. For repeated keys, the last value wins."""
    (path,) = UNITS.glob(f"scalable-topics-{process}*.service")
    parser = configparser.RawConfigParser(strict=False)
    parser.optionxform = str  # type: ignore[assignment,method-assign]
    parser.read_string(re.sub(r"\\\n\s*", "", path.read_text()))
    return parser["Service"]


def read_compose_service(process: str) -> dict[str, Any]:
    services: dict[str, dict[str, Any]] = yaml.safe_load(COMPOSE.read_text())["services"]
    return services[process]


def files_copied(containerfile: Path) -> list[str]:
    """Return the files that COPY instructions take from the repository."""
    lines = [
        line.split()[1:-1]
        for line in containerfile.read_text().splitlines()
        if re.match("COPY (?!--from)", line)
    ]
    return [name for names in lines for name in names]
