"""Keep a prepared data directory in the cache, because copying it is much faster than migrating."""

import fcntl
import hashlib
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import django

from launch.data_directory import DataDirectory
from launch.embedded import copy_postgres, remove_postgres
from launch.instance import Instance
from launch.processes.process import ROOT
from launch.programs import MARKER, programs_home
from launch.supervisor import Report

KEPT_TEMPLATES = 4


def copy_template(directory: DataDirectory, report: Report) -> None:
    """Fill a new data directory with a migrated database, its secrets and its tokens."""

    def build(template: Path) -> None:
        report("creating the template database (first run only)")
        Instance(template, port=None, report=report, with_spark=False).prepare()

    with cached_template("templates", _fingerprint(), build, report) as template:
        directory.acquire(report)
        try:
            copy_postgres(source=template / "postgres", directory=directory.path / "postgres")
            for path in template.iterdir():
                if path.is_file() and path.name not in (MARKER, "lock"):
                    shutil.copy(path, directory.path)
        finally:
            directory.release()


@contextmanager
def cached_template(
    cache: str, fingerprint: str, build: Callable[[Path], None], report: Report = print
) -> Iterator[Path]:
    """Lock a cache and yield one of its directories. `build` creates the directory if it is missing."""
    home = programs_home() / cache
    home.mkdir(exist_ok=True)
    home.chmod(0o711)  # Under root, PostgreSQL runs as another account.
    template = home / fingerprint
    with home.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (template / MARKER).exists():
            _remove_interrupted(template, report)
            build(template)
            os.sync()  # After a power cut, the marker must not vouch for files that were never written.
            (template / MARKER).touch()
        os.utime(template)
        yield template
        for unused in sorted(home.iterdir(), key=lambda path: path.stat().st_mtime)[:-KEPT_TEMPLATES]:
            _remove(unused)


def _remove_interrupted(template: Path, report: Report) -> None:
    if template.exists():
        interrupted = DataDirectory(template)
        interrupted.acquire(report)  # Wait until the processes of the build have stopped.
        interrupted.release()
        _remove(template)


def _remove(template: Path) -> None:
    (template / MARKER).unlink(missing_ok=True)
    remove_postgres(directory=template / "postgres")
    shutil.rmtree(template)


def _fingerprint() -> str:
    """Cover all that can change the database: the code, the pinned programs and the settings."""
    settings = sorted(item for item in os.environ.items() if item[0].lower().startswith("scalable"))
    digest = hashlib.sha256(repr((django.__version__, settings)).encode())
    for package in ("launch", "scalable"):
        for path in sorted((ROOT / package).rglob("*")):
            if path.suffix in (".py", ".sql"):
                digest.update(path.read_bytes())
    return digest.hexdigest()[:16]
