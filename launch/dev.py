"""`scalable-topics-dev` runs a server without Spark, for local development and for the pytest fixtures."""

import argparse
import fcntl
import os
import re
import shlex
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from launch.data_directory import DataDirectory
from launch.embedded import remove_postgres
from launch.embedded.placement import describe_left_behind
from launch.instance import Instance
from launch.ports import HOST
from launch.processes.process import LaunchError
from launch.supervisor import Report
from launch.template import copy_template
from launch.terminal import (
    interrupt_by_signal,
    parse_directory,
    parse_port,
    print_banner,
    reporter,
    run_command,
)
from scalable.utils.env import CLIENT_VARIABLES

DEFAULT_DATA = Path(".scalable-topics")
INHERITED = re.compile(
    r"PATH|HOME|USER|LOGNAME|LANG|TZ|TMPDIR|PYTHON(HOME|USERBASE|PYCACHEPREFIX)"
    r"|(LC|XDG|SSL|LD|DYLD|CONDA|RATTLER)_\w+|(?i:\w+_proxy|scalable\w+)"
)
"""The other variables belong to the application. Its DATABASE_URL or CELERY_BROKER_URL must not be used."""


def main() -> NoReturn:
    sys.exit(run_command(run, sys.argv[1:]))


def run(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="scalable-topics-dev",
        description="Run a Scalable Topics server with its own PostgreSQL and Valkey until Ctrl-C.",
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("--data-dir", type=parse_directory, metavar="D", default=DEFAULT_DATA, help="default: %(default)s")
    add("--port", type=parse_port, metavar="N", help="default: 8080 or a free port")
    add("--verbose", action="store_true", help="also print the process logs")
    add(
        "--while-locked",
        type=Path,
        metavar="F",
        help="for test runners: use a disposable database, and stop once no process has a lock on this file",
    )
    options = parser.parse_args(argv)
    _leave_application_environment()
    interrupt_by_signal()
    serve = _serve_tests if options.while_locked else _serve_developer
    serve(DataDirectory(options.data_dir), options, reporter(sys.stdout))
    return 0


def _leave_application_environment() -> None:
    for name in list(os.environ):
        if not INHERITED.fullmatch(name) or name in CLIENT_VARIABLES:
            del os.environ[name]
    bypassed = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
    os.environ["no_proxy"] = ",".join(filter(None, [bypassed, HOST]))


def _serve_developer(directory: DataDirectory, options: argparse.Namespace, report: Report) -> None:
    is_new = not directory.path.exists()
    with Instance(
        directory.path, port=options.port, report=report, with_spark=False, echo=options.verbose
    ) as instance:
        if is_new:
            (directory.path / ".gitignore").write_text("*\n")  # The directory holds secrets.
        for line in describe_left_behind():
            report(line)
        try:
            print_banner(instance, new_password=instance.new_password, login_token=instance.login_token)
            token_file = shlex.quote(str(directory.path / "admin-token"))
            print(
                f"  export SCALABLE_URL={instance.running.url} SCALABLE_TOKEN_FILE={token_file}\n", flush=True
            )
            while True:
                signal.pause()
        except KeyboardInterrupt:
            report("stopping")


def _serve_tests(directory: DataDirectory, options: argparse.Namespace, report: Report) -> None:
    """The kernel releases the locks of a killed test runner, so the server never outlives its users."""
    if directory.path.exists():
        raise LaunchError(f"{directory.path} exists", "a disposable server needs a new --data-dir")
    # This stays open until the process exits, so that a new user waits until the server has gone.
    users = os.open(options.while_locked, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        copy_template(directory, report)
        directory.write_json("ports.json", {"web": 0, "web-binary": 0})  # Leave the usual ports free.
        with Instance(
            directory.path,
            port=options.port,
            report=report,
            with_spark=False,
            echo=options.verbose,
            disposable=True,
        ):
            fcntl.flock(users, fcntl.LOCK_EX)
    finally:
        remove_postgres(directory=directory.path / "postgres")


if __name__ == "__main__":
    main()
