"""Embedded PostgreSQL on a loopback TCP port."""

import os
import shutil
import signal
import subprocess
from pathlib import Path

import psycopg

from launch.embedded import placement
from launch.embedded.placement import Account
from launch.embedded.service import EmbeddedService, get_or_create_secret
from launch.ports import HOST, free_port
from launch.processes.process import LaunchError, ProcessSpec
from launch.programs import install
from scalable.utils.files import write_private_file

# Another major version could not open the existing data directories.
PACKAGE = "postgresql==18.6"
USER = "scalable"
DATABASE = "postgres"
MIN_WAL_MIB, MAX_WAL_MIB = 32, 1_024
SERVER_OPTIONS = (
    "max_connections=200",
    "shared_preload_libraries=pg_stat_statements",
    "timezone=UTC",
    "log_checkpoints=off",
)
# Tests do not crash the server, so they need no durability.
FAST_OPTIONS = ("fsync=off", "full_page_writes=off", "wal_level=minimal", "max_wal_senders=0")


def postgres_url(*, directory: Path, port: int) -> str:
    """Return the connection URL. The server need not be running."""
    return f"postgresql://{USER}:{get_or_create_secret(directory / 'password')}@{HOST}:{port}/{DATABASE}"


def embedded_postgres(*, directory: Path, port: int = 0, durable: bool = True) -> EmbeddedService:
    """Return the service definition, initializing the cluster on first use.

    Tests pass `durable=False` so that commits do not wait for the disk. Their cluster is disposable.
    """
    account = placement.server_account()
    programs = install("postgresql", PACKAGE, alternative="set DATABASE_URL") / "bin"
    home = placement.cluster_home(directory, account, disposable=not durable)
    password = get_or_create_secret(directory / "password")
    if not (home / "data").exists():
        _initialise(programs=programs, home=home, account=account, password=password)
    port = port or free_port()
    url = postgres_url(directory=directory, port=port)
    options = (*SERVER_OPTIONS, *(_wal_options(home) if durable else FAST_OPTIONS))
    spec = ProcessSpec(
        name="postgres",
        # Disable the Unix socket because its path could exceed the length limit.
        argv=(
            *(str(programs / "postgres"), "-D", str(home / "data"), "-h", HOST, "-p", str(port), "-k", ""),
            *(part for option in options for part in ("-c", option)),
        ),
        directory=Path("/"),
        ready=lambda: _is_ready(url),
        stop_signal=signal.SIGINT,  # Fast shutdown. SIGTERM would wait for clients to disconnect.
        stop_timeout_seconds=30,
        user=account.user,
        group=account.group,
    )
    return EmbeddedService(url, spec, {"SCALABLE_DATABASE_VOLUME": str((home / "data").absolute())})


def _wal_size_mib(home: Path) -> int:
    return min(MAX_WAL_MIB, max(MIN_WAL_MIB, shutil.disk_usage(home).free // 10 // 2**20))


def _wal_options(home: Path) -> tuple[str, ...]:
    """Limit the WAL to a tenth of the free space, and pace vacuum so that checkpoints can keep up."""
    size_mib = _wal_size_mib(home)
    options = (f"max_wal_size={size_mib}MB", f"min_wal_size={MIN_WAL_MIB}MB", "vacuum_cost_delay=1")
    return (
        options
        if size_mib == MAX_WAL_MIB
        else (*options, "checkpoint_completion_target=0", "checkpoint_warning=0")
    )


def copy_postgres(*, source: Path, directory: Path) -> None:
    """Give the new `directory` a disposable copy of a stopped server's cluster and password."""
    account = placement.server_account()
    data = placement.cluster_home(directory, account, disposable=True) / "data"
    shutil.copy(source / "password", directory)
    placement.copy_cluster(placement.cluster_home(source, account) / "data", data, account)


def remove_postgres(*, directory: Path) -> None:
    """Delete a stopped server's cluster and its `directory`."""
    placement.remove_cluster(directory)


def _initialise(*, programs: Path, home: Path, account: Account, password: str) -> None:
    """Run initdb in a staging directory, so that an interrupted start leaves no partial cluster."""
    staging, password_file = home / "data.new", home / "initdb-password"
    shutil.rmtree(staging, ignore_errors=True)
    staging.mkdir(mode=0o700)
    write_private_file(password_file, password)
    if account.user is not None and account.group is not None:
        for path in (staging, password_file):
            os.chown(path, account.user, account.group)
    try:
        _run_initdb(programs / "initdb", staging=staging, password_file=password_file, account=account)
        staging.rename(home / "data")
    finally:
        password_file.unlink(missing_ok=True)


def _run_initdb(program: Path, *, staging: Path, password_file: Path, account: Account) -> None:
    command = [
        *(
            str(program),
            "-D",
            str(staging),
            "-U",
            USER,
            "-A",
            "scram-sha-256",
            "--pwfile",
            str(password_file),
        ),
        *("-E", "UTF8", "--locale=C", "--locale-provider=builtin", "--builtin-locale=C.UTF-8"),
        *("--no-instructions", "--no-sync"),
        # Each idle connection can keep one deleted WAL file open, which a small disk cannot afford at 16 MiB.
        f"--wal-segsize={16 if _wal_size_mib(staging) == MAX_WAL_MIB else 1}",
    ]
    result = subprocess.run(
        command,
        cwd="/",
        user=account.user,
        group=account.group,
        extra_groups=[] if account.user is not None else None,
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode != 0:
        raise LaunchError("initdb failed", result.stderr.strip() or result.stdout.strip())


def _is_ready(url: str) -> bool:
    try:
        psycopg.connect(url, connect_timeout=2).close()
    except psycopg.OperationalError:
        return False
    return True
