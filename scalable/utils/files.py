"""Files that hold secrets."""

import os
import stat
from pathlib import Path


def write_private_file(path: Path, text: str) -> None:
    """Atomically write a file that only its owner can read."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "w") as file:
        file.write(text)
    temporary.replace(path)


def make_private_directory(directory: Path, *, mode: int = 0o700) -> None:
    """Create a directory, or restrict it to `mode`. Leave a shared one, such as /tmp, as it is."""
    directory.mkdir(mode=mode, parents=True, exist_ok=True)
    status = directory.stat()
    if status.st_uid == os.geteuid() and not status.st_mode & stat.S_ISVTX:
        directory.chmod(status.st_mode & mode)
