"""Service definition and secret files for the embedded servers."""

import os
import secrets
from dataclasses import dataclass, field
from pathlib import Path

from launch.processes.process import ProcessSpec


@dataclass(frozen=True)
class EmbeddedService:
    """A server's process specification and its connection URL, including the password."""

    url: str
    spec: ProcessSpec
    settings: dict[str, str] = field(default_factory=dict)
    """Additional environment variables for the nodes and workers."""


def write_private_file(path: Path, text: str) -> None:
    """Atomically write a file that only its owner can read."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "w") as file:
        file.write(text)
    temporary.replace(path)


def get_or_create_secret(path: Path) -> str:
    if not path.exists():
        write_private_file(path, secrets.token_urlsafe(48))  # Django warns about keys under 50 characters.
    return path.read_text()
