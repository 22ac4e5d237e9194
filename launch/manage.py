"""Run a management command on the embedded servers of the local data directory."""

import os
import signal
import subprocess
import sys
from pathlib import Path

from launch.data_directory import SECRETS, DataDirectory
from launch.embedded import embedded_postgres, embedded_valkey
from launch.embedded.postgres import postgres_url
from launch.embedded.valkey import valkey_url
from launch.ports import free_port
from launch.processes.process import ROOT, LaunchError
from launch.supervisor import Supervisor
from scalable.__main__ import main as run_command

STARTS_SERVERS = frozenset(
    {"migrate", "showmigrations", "createsuperuser", "changepassword", "dbshell", "runserver"}
)
"""These commands start the servers if necessary. The others use them only if they are running."""


def main() -> None:
    directory = DataDirectory(Path(os.environ.get("SCALABLE_DATA_DIR") or ROOT / ".data"))
    if not os.environ.get("DATABASE_URL"):
        if directory.is_locked() and "postgres" in directory.ports():
            os.environ.update(find_environment(directory))
        elif STARTS_SERVERS & set(sys.argv[1:2]) and not {"-h", "--help"} & set(sys.argv):
            try:
                sys.exit(_run_with_servers(directory))
            except LaunchError as error:
                sys.exit(f"{error.message}; {error.hint}")
    run_command()


def find_environment(directory: DataDirectory) -> dict[str, str]:
    """Return the servers' URLs and the signing keys, except those that are configured."""
    ports = directory.ports()
    found = {name: directory.secret(file) for name, file in SECRETS.items()}
    found["DATABASE_URL"] = postgres_url(directory=directory.path / "postgres", port=ports["postgres"])
    if "valkey" in ports:
        found["REDIS_URL"] = valkey_url(directory=directory.path / "valkey", port=ports["valkey"])
    configured = {name.removesuffix("_FILE") for name, value in os.environ.items() if value}
    return {name: value for name, value in found.items() if name not in configured}


def _run_with_servers(directory: DataDirectory) -> int:
    """Start the servers, run the command in a child process, and stop them. Return its status."""
    supervisor = Supervisor(directory, report=lambda line: print(line, file=sys.stderr))
    try:
        ports, environment = directory.ports(), dict(os.environ)
        for name, make_service in (("postgres", embedded_postgres), ("valkey", embedded_valkey)):
            ports[name] = free_port(ports.get(name, 0))
            service = make_service(directory=directory.path / name, port=ports[name])
            supervisor.start(service.spec, label=name)
            environment |= service.settings
        directory.write_json("ports.json", ports)
        environment |= find_environment(directory)
        with subprocess.Popen([sys.executable, *sys.argv], env=environment) as command:
            signal.signal(signal.SIGINT, lambda *_: None)  # The terminal also sends it to the command.
            signal.signal(signal.SIGTERM, lambda *_: command.terminate())
            return command.wait()
    finally:
        supervisor.stop()
