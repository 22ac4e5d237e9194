"""Service definition and secret files for the embedded servers."""

import secrets
from dataclasses import dataclass, field
from pathlib import Path

from launch.processes.process import ProcessSpec
from scalable.utils.files import write_private_file


@dataclass(frozen=True)
class EmbeddedService:
    """A server's process specification and its connection URL, including the password."""

    url: str
    spec: ProcessSpec
    settings: dict[str, str] = field(default_factory=dict)
    """Additional environment variables for the nodes and workers."""


def get_or_create_secret(path: Path) -> str:
    if not path.exists():
        write_private_file(path, secrets.token_urlsafe(48))  # Django warns about keys under 50 characters.
    return path.read_text()
