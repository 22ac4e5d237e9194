"""Choose the account and the cluster's location for the embedded PostgreSQL server.

PostgreSQL does not run as root, so a launcher started as root uses the `nobody` account. If that account
cannot reach the data directory, the cluster is placed under `STATE_HOME`. The user's directories are never
opened to it.

Such a cluster is in a folder of its own, its *home*. A file in the data directory, the *pointer*, names the
home. The home records the pointer's path and inode, because a move keeps the inode and a copy does not.
"""

import os
import pwd
import re
import secrets
import shutil
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from launch import programs
from launch.processes.process import LaunchError
from launch.processes.watchdog import has_exited
from launch.programs import state_directory
from scalable.utils.files import write_private_file

POINTER = "cluster"
OWNER = "last-owner"
"""Version 0.9 deletes a home whose file `owner` is outdated, so another clone must not find that name."""
OLD_OWNER = "owner"
OWNER_INODE = "owner-inode"
DISPOSABLE = "disposable"
PID_FILE = "postmaster.pid"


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


def cluster_home(directory: Path, account: Account, *, disposable: bool = False) -> Path:
    """Return the directory that holds the database cluster, creating it if necessary.

    This is `directory` if the server's account can reach it, and otherwise a home under `STATE_HOME`.
    Only a `disposable` cluster is ever deleted unasked, once its directory is gone.

    Raises LaunchError instead of starting with an empty database while the directory has another.
    """
    directory.mkdir(parents=True, exist_ok=True)
    pointer, data = directory / POINTER, directory / "data"

    if account.user is None or account.group is None:
        if pointer.exists() and not data.exists():
            raise LaunchError(
                f"root created {directory}, and keeps its database in {_read_home(pointer)}",
                f"run as root, or move the folder `data` from there into {directory} and become its owner",
            )
        return directory

    if data.exists():
        owner_id = data.stat().st_uid
        if owner_id not in {0, account.user}:  # One `sudo ./run` must not take a user's database away.
            raise LaunchError(
                f"the database in {data} belongs to user {owner_id}",
                f"run as that user, or take it over with: chown -R root {directory.parent}",
            )

        if _can_reach(directory, account):
            if owner_id == 0:  # Root has copied the directory.
                _hand_over(data, account)
            return directory
        home = _relocate(directory, account)
    elif pointer.exists():
        home = _find_own_home(pointer, account)
    elif reachable_by_others(data):
        return directory
    else:
        home = _create_home(pointer, account)

    _record_owner(home, pointer)
    if disposable:
        (home / DISPOSABLE).touch()
    else:
        (home / DISPOSABLE).unlink(missing_ok=True)

    _delete_abandoned_disposables()
    return home


def copy_cluster(source: Path, data: Path, account: Account) -> None:
    """Copy the files of a stopped cluster to the new folder `data`."""
    shutil.copytree(source, data, symlinks=True, ignore=shutil.ignore_patterns(PID_FILE))
    _hand_over(data, account)


def remove_cluster(directory: Path) -> None:
    """Delete `directory` and its cluster, including one under `STATE_HOME`."""
    pointer = directory / POINTER
    with suppress(FileNotFoundError, LaunchError):
        home = _read_home(pointer)
        if _is_owner(pointer, home):
            shutil.rmtree(home, ignore_errors=True)
    shutil.rmtree(directory, ignore_errors=True)


def describe_left_behind() -> list[str]:
    """Say how to free the space of each database whose data directory was deleted or moved."""
    if os.geteuid() != 0:
        return []

    return [
        f"the database of {owner.parent.parent} is left in {home}. If you moved that directory, start it "
        f"in its new place. If you no longer need the database, free its space with: rm -r {home}"
        for home, owner in _list_abandoned()
        if not (home / DISPOSABLE).exists()
    ]


def _can_reach(directory: Path, account: Account) -> bool:
    if reachable_by_others(directory / "data"):
        return True

    # A group or an access control list can let the account in too.
    probe = ["test", "-x", str(directory.absolute())]
    return subprocess.call(probe, cwd="/", user=account.user, group=account.group, extra_groups=[]) == 0


def _hand_over(data: Path, account: Account) -> None:
    if account.user is not None and account.group is not None:
        # The folder comes last, so that its owner shows whether this has finished.
        for path in (*data.rglob("*"), data):
            os.lchown(path, account.user, account.group)


def _relocate(directory: Path, account: Account) -> Path:
    """Move the cluster out of a directory that has been moved beyond the account's reach."""
    home = _create_home(directory / POINTER, account, source=directory / "data")

    # After an interruption, the next start must not take half of the files for the cluster.
    shutil.rmtree((directory / "data").rename(directory / f"data.{home.name}"))
    _tell(f"moved the database to {home}, because PostgreSQL's account cannot reach {directory}")
    return home


def _find_own_home(pointer: Path, account: Account) -> Path:
    """Return the home that a pointer names. A copied pointer gets a copy of that home."""
    home = _read_home(pointer)
    if not home.exists():
        raise LaunchError(
            f"the database of {pointer.parent.parent} belongs in {home}, which does not exist",
            f"restore that folder, or delete {pointer} to start with an empty database",
        )
    if _is_owner(pointer, home):
        return home

    own_home = _create_home(pointer, account, source=home / "data")
    _tell(f"{pointer.parent.parent} is a copy, so it got a copy of the database in {home} as that is now")
    return own_home


def _create_home(pointer: Path, account: Account, *, source: Path | None = None) -> Path:
    """Create a home, with a copy of the cluster `source`. The pointer changes last."""
    home = state_directory("clusters", secrets.token_hex(8))
    try:
        (home / OWNER).write_text(str(pointer.absolute()))
        if source is not None and source.exists():
            _require_stopped(source)
            copy_cluster(source, home / "data", account)
            _require_stopped(source)
            os.sync()
    except BaseException as error:
        shutil.rmtree(home, ignore_errors=True)
        if isinstance(error, OSError):
            raise LaunchError(f"could not create a database in {home}", "check the free space") from error
        raise

    # This replaces the file, which may be a hard link to the original's pointer.
    write_private_file(pointer, home.name)
    return home


def _require_stopped(data: Path) -> None:
    if _is_running(data):
        raise LaunchError(
            f"this data directory needs a copy of the database in {data}, which is in use",
            "stop the instance of the original directory for this one start",
        )


def _is_running(data: Path) -> bool:
    try:
        pid = (data / PID_FILE).read_text().partition("\n")[0]
    except FileNotFoundError:
        return False
    return not pid.isdigit() or not has_exited(int(pid))


def _read_home(pointer: Path) -> Path:
    name = pointer.read_text().strip()
    if not re.fullmatch("[0-9a-f]{16}", name):
        clusters = programs.STATE_HOME / "clusters"
        raise LaunchError(f"{pointer} is damaged", f"write the name of its folder in {clusters} into it")
    return programs.STATE_HOME / "clusters" / name


def _record_owner(home: Path, pointer: Path) -> None:
    write_private_file(home / OWNER, str(pointer.absolute()))
    write_private_file(home / OWNER_INODE, str(pointer.stat().st_ino))
    (home / OLD_OWNER).unlink(missing_ok=True)


def _read_owner(home: Path) -> Path:
    """Return where the home's pointer was last seen. Raises FileNotFoundError."""
    note = home / OLD_OWNER if (home / OLD_OWNER).exists() else home / OWNER
    return Path(note.read_text())


def _is_owner(pointer: Path, home: Path) -> bool:
    """Return whether a pointer is the one that has last used the home, in the same or another place."""
    # Version 0.9 has recorded no inode.
    with suppress(FileNotFoundError):
        if (home / OWNER_INODE).read_text() != str(pointer.stat().st_ino):
            return False

    # A snapshot or a hard link has the inode of its original.
    with suppress(FileNotFoundError):
        owner = _read_owner(home)
        return not _points_to(owner, home) or owner.parent.samefile(pointer.parent)
    return True


def _points_to(pointer: Path, home: Path) -> bool:
    try:
        return pointer.read_text().strip() == home.name
    except FileNotFoundError, NotADirectoryError:
        return False


def _list_abandoned() -> list[tuple[Path, Path]]:
    """Return the stopped homes whose pointer is no longer in its place, each with that place."""
    abandoned = []
    for home in sorted(programs.STATE_HOME.glob("clusters/*")):
        with suppress(OSError):  # Another launcher may be creating or deleting it.
            owner = _read_owner(home)
            if not _points_to(owner, home) and not _is_running(home / "data"):
                abandoned.append((home, owner))
    return abandoned


def _delete_abandoned_disposables() -> None:
    for home, _ in _list_abandoned():
        if (home / DISPOSABLE).exists():
            shutil.rmtree(home, ignore_errors=True)


def _tell(line: str) -> None:
    print(f"[setup] {line}", file=sys.stderr, flush=True)
