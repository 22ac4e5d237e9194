"""Helpers that run third-party servers with the shipped configurations."""

import os
import pwd
import shutil
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from launch.ports import free_port
from launch.processes.process import ROOT, ManagedProcess, ProcessSpec
from tests.support.processes import ProcessFactory


def find_program(name: str) -> str:
    return shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin") or pytest.skip(
        f"{name} is not installed"
    )


def read_configuration(path: str, replacements: Mapping[str, object]) -> str:
    """Return a file in deploy/ with its example addresses and paths replaced."""
    text = (ROOT / "deploy" / path).read_text()
    for example, value in replacements.items():
        assert example in text
        text = text.replace(example, str(value))
    return text


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def start_pgbouncer(
    processes: ProcessFactory, directory: Path, database: Mapping[str, Any], edits: Mapping[str, object]
) -> dict[str, Any]:
    """Start PgBouncer for an entry of Django's `DATABASES`, and return the settings that use it."""
    pgbouncer, port = find_program("pgbouncer"), free_port()
    users, file = directory / "users", directory / "pgbouncer.ini"
    address = "host={HOST} port={PORT} dbname={NAME}".format(**database)
    replacements = {
        "6432": port,
        "host=database.example port=5432 dbname=topics": address,
        "/etc/pgbouncer/userlist.txt": users,
    }
    users.write_text('"{USER}" "{PASSWORD}"\n'.format(**database))
    file.write_text(read_configuration("pgbouncer/pgbouncer.ini", {**replacements, **edits}))

    user_id = pwd.getpwnam("nobody").pw_uid if os.getuid() == 0 else None  # PgBouncer rejects root.
    if user_id is not None:
        for path in (directory, *directory.iterdir()):
            os.chown(path, user_id, -1)
    argv = (pgbouncer, str(file))
    processes.run(ProcessSpec(name="pgbouncer", argv=argv, ready=lambda: is_listening(port), user=user_id))

    url = f"postgresql://{quote(database['USER'])}:{quote(database['PASSWORD'])}@127.0.0.1:{port}/topics"
    return {"DATABASE_URL": url, "SCALABLE_TRANSACTION_POOLING": "true"}


def start_nginx(processes: ProcessFactory, folder: Path, *, site: str, port: int) -> ManagedProcess:
    paths = "".join(
        f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    file = folder / f"{port}.conf"
    file.write_text(
        f"daemon off; master_process off; pid {port}.pid; events {{}}"
        f" http {{ access_log off; {paths}\n{site} }}"
    )
    argv = (find_program("nginx"), "-p", str(folder), "-e", "stderr", "-c", str(file))
    return processes.run(ProcessSpec(name=f"nginx-{port}", argv=argv, ready=lambda: is_listening(port)))
