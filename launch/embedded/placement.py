"""Choose the account and the cluster's location for the embedded PostgreSQL server.

PostgreSQL does not run as root, so a launcher started as root uses the `nobody` account. If that account
cannot reach the data directory, the cluster is placed under `STATE_HOME`. The user's directories are never
opened to it.
"""

import os
import pwd
import secrets
import shutil
from dataclasses import dataclass
from pathlib import Path

from launch.processes.process import LaunchError
from launch.programs import state_directory


@dataclass(frozen=True)
class Account:
    """Numeric user and group ids. None means those of the current process."""

    user: int | None
    group: int | None


def server_account() -> Account:
    """Return the current account, or `nobody` when running as root."""
    user = os.geteuid()
    try:
        entry = pwd.getpwnam("nobody") if user == 0 else pwd.getpwuid(user)
    except KeyError:
        raise LaunchError(
            f"PostgreSQL cannot run as unknown user {'nobody' if user == 0 else user}",
            "add the user to the system's user database, or set DATABASE_URL",
        ) from None
    if user != 0:
        return Account(None, None)
    return Account(entry.pw_uid, entry.pw_gid)


def reachable_by_others(path: Path) -> bool:
    """Return whether every parent directory of `path` is world-searchable."""
    return all(parent.stat().st_mode & 0o001 for parent in path.absolute().parents)


def cluster_home(directory: Path, account: Account) -> Path:
    """Return the directory that holds the database cluster, creating it if necessary.

    This is `directory` if the server's account can reach it. Otherwise it is under `STATE_HOME`, and the
    file `directory/cluster` records its name. Clusters that no such file refers to are deleted.
    """
    directory.mkdir(parents=True, exist_ok=True)
    if account.user is None or account.group is None:
        return directory
    if (directory / "data").exists():
        return directory
    if reachable_by_others(directory / "data") and not (directory / "cluster").exists():
        return directory
    _delete_orphaned_clusters()
    return _relocated_home(directory)


def _relocated_home(directory: Path) -> Path:
    pointer = directory / "cluster"
    if not pointer.exists():
        pointer.write_text(secrets.token_hex(8))
    home = state_directory("clusters", pointer.read_text().strip())
    (home / "owner").write_text(str(pointer.absolute()))
    return home


def _delete_orphaned_clusters() -> None:
    for home in state_directory("clusters").iterdir():
        owner = home / "owner"
        if not owner.exists():
            continue
        pointer = Path(owner.read_text())
        orphaned = not pointer.exists() or pointer.read_text().strip() != home.name
        if orphaned and not (home / "data" / "postmaster.pid").exists():
            shutil.rmtree(home, ignore_errors=True)


def remove_cluster(directory: Path) -> None:
    """Delete `directory` and its cluster, including one under `STATE_HOME`."""
    pointer = directory / "cluster"
    if pointer.exists():
        shutil.rmtree(state_directory("clusters") / pointer.read_text().strip(), ignore_errors=True)
    shutil.rmtree(directory, ignore_errors=True)
