"""Run the commands of `docs/how-to/deployment.md` with local host names and paths."""

import asyncio
import os
import re
import shutil
import signal
import stat
import subprocess
import sys
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path

import psutil
import pytest

from launch.java import java_environment
from launch.ports import free_port
from launch.processes.logs import RotatingLog
from launch.processes.process import ROOT, ManagedProcess, ProcessSpec, Watchdog
from launch.services import is_healthy
from launch.tls import Tls
from scalable.client import Admin, AsyncProducer
from tests.support.certificates import LOCAL, Authority
from tests.support.children import write_server_command
from tests.support.waiting import wait_until
from tests.system.docs import deployment as pages

TOPIC = "topic://public/default/deployed"
DATABASE_URL = (
    "postgresql://topics:password@database.example:5432/topics"
    "?sslmode=verify-full&sslrootcert=/etc/scalable-topics/database-ca.pem"
)
START_SECONDS = 120
SPARK_SECONDS = 300


@pytest.mark.parametrize("process", pages.PROCESSES)
def test_systemd_units_match_guide(process: str) -> None:
    page = " ".join(pages.documented_command(process))
    unit = pages.read_unit(process)
    started = " ".join(pages.parse_arguments(unit["ExecStart"]))
    assert started.replace("%i", "1") == page
    unit_text = (pages.UNITS / next(pages.UNITS.glob(f"scalable-topics-{process}*")).name).read_text()
    assert ("File=/etc/scalable-topics/servers.env" in unit_text) == (
        "servers.env" in pages.find_block(process)
    )


@pytest.mark.parametrize("process", pages.PROCESSES)
def test_guide_creates_the_user_and_folders_of_the_units(process: str) -> None:
    unit = pages.read_unit(process)
    (commands,) = [text for text in pages.blocks("sh") if "useradd" in text]
    assert re.search(rf"useradd .* {unit['User']}$", commands, re.MULTILINE)
    for folder in unit.get("ReadWritePaths", "").split():
        assert re.search(rf"install -d .* -o {unit['User']} .* {folder}\b", commands)
    assert f"venv {Path(unit['ExecStart'].split()[0]).parents[1]}\n" in commands


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd is not installed")
def test_systemd_units_are_valid(tmp_path: Path) -> None:
    copies = []
    for path in sorted(pages.UNITS.glob("*.service")):
        copies.append(tmp_path / path.name.replace("@", "@1"))
        copies[-1].write_text(
            path.read_text().replace("/opt/scalable-topics/.venv/bin/scalable-topics-server", sys.executable)
        )
    checked = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", *map(str, copies)],
        capture_output=True,
        text=True,
        check=False,
    )
    complaints = [line for line in checked.stderr.splitlines() if "scalable-topics" in line]
    assert not complaints


@pytest.mark.parametrize("process", ["node", "worker", "beat", "replicator"])
def test_compose_commands_match_guide(process: str) -> None:
    words = [pages.SERVER, *pages.documented_command(process)]
    without_tls = list(takewhile(lambda word: word != "--", words))  # A proxy handles TLS.
    assert pages.read_compose_service(process)["command"] == without_tls


def test_load_reporter_container_has_no_server_credentials() -> None:
    reporter = pages.read_compose_service("load-report")
    assert "environment" not in reporter
    (mount,) = reporter["volumes"]
    assert mount["target"] == f"/srv/scalable-topics/{mount['volume']['subpath']}"
    token_file = f"{mount['target']}/system-token"
    assert f"--token-file={token_file}" in reporter["command"]
    assert f"--file={token_file}" in pages.read_compose_service("load-report-token")["command"]


def test_image_sources_exist_and_are_not_ignored() -> None:
    containerfile = pages.COMPOSE.with_name("Containerfile")
    copied = pages.files_copied(containerfile)
    assert [name for name in copied if not (ROOT / name.strip("./")).exists() and name != "./"] == []
    included = {
        line[1:]
        for line in containerfile.with_suffix(".dockerignore").read_text().splitlines()
        if line.startswith("!")
    }
    assert included == set(copied)


def test_guide_and_image_install_only_locks_with_hashes() -> None:
    guide = pages.DEPLOYMENT.with_name("install.md").read_text()
    image = pages.COMPOSE.with_name("Containerfile").read_text()
    for text, extra in ((guide, []), (image, ["locks/pulsar.txt"])):
        named = re.findall(r"--require-hashes .* -r (\S+)", text)
        assert named == re.findall(r" -r (\S+)", text) == ["locks/build.txt", "locks/server.txt", *extra]


class Installation:
    """An installation built by following the guide in a temporary directory."""

    def __init__(self, folder: Path, servers: dict[str, str], authority: Authority) -> None:
        self.ports = {"node-1": free_port(), "node-2": free_port()}
        self._folder, self._authority = folder, authority
        self._watchdog = Watchdog()
        self._processes: list[ManagedProcess] = []
        self._replacements = {
            DATABASE_URL: servers["DATABASE_URL"],
            "/etc/scalable-topics": str(folder / "etc"),
            "/srv/scalable-topics": str(folder / "data"),
            "rediss://:password@redis.example:6379/0": servers["REDIS_URL"],
            "0.0.0.0": "127.0.0.1",
        }
        self._nodes = {f"{name}.example:8443": f"localhost:{port}" for name, port in self.ports.items()}
        self.data = folder / "data"
        java = java_environment()
        bare = {name: os.environ[name] for name in ("PATH", "HOME", "LANG") if name in os.environ}
        environment = {**bare, **java, "SCALABLE_TLS_CA": str(authority.file)}
        environment["PATH"] = f"{write_server_command(folder)}:{os.environ['PATH']}"
        # Start from an empty environment to prove that the guide sets everything needed.
        self._shell = (
            "env",
            "-i",
            *(f"{name}={value}" for name, value in environment.items()),
            "bash",
            "-euc",
        )

    def localize(self, text: str, *, number: int = 1) -> str:
        """Replace the example hosts and paths in a code block with local ones."""
        text = text.replace("node-1", f"node-{number}") if " serve " in text else text
        # One-off commands keep the example hosts. They do not connect, and `check` expects public names.
        names = self._nodes if "exec " in text else {}
        for name, replacement in {**self._replacements, **names}.items():
            text = text.replace(name, replacement)
        return text

    def configure(self) -> None:
        """Write the environment files and the certificate."""
        (self._folder / "etc").mkdir()
        for block in pages.blocks("ini"):
            head, _, content = self.localize(block).partition("\n")
            Path(head.removeprefix("# ")).write_text(content)
        issued = self._authority.issue("node", *LOCAL)
        for name, file in (("node.pem", issued.cert), ("node.key", issued.key)):
            shutil.copy(file, self._folder / "etc" / name)

    def run(self, text: str) -> str:
        """Run a code block and return its output."""
        result = subprocess.run(
            [*self._shell, self.localize(text)],
            cwd=ROOT,
            capture_output=True,
            text=True,
            timeout=START_SECONDS,
            check=False,
        )
        assert result.returncode == 0, (text, result.stdout, result.stderr)
        return result.stdout + result.stderr

    def start(self, process: str, *, number: int = 1) -> ManagedProcess:
        """Start a process with the command from the guide."""
        text = self.localize(pages.find_block(process), number=number)
        spec = ProcessSpec(name=f"{process}-{number}", argv=(*self._shell, text), stop_timeout_seconds=45)
        log = RotatingLog(self._folder / f"{spec.name}-{len(self._processes)}.log", name=spec.name)
        started = ManagedProcess(spec, log=log, watchdog=self._watchdog)
        started.start()
        self._processes.append(started)
        return started

    def url(self, number: int) -> str:
        return f"https://localhost:{self.ports[f'node-{number}']}"

    def await_ready(self, number: int) -> None:
        tls = Tls(self._folder / "etc" / "node.pem", self._folder / "etc" / "node.key")
        wait_until(lambda: is_healthy(f"{self.url(number)}/readyz", tls), timeout_seconds=START_SECONDS)

    def restart_node(self, number: int) -> None:
        """Stop a node gracefully and start it again on the same port."""
        (former,) = [each for each in self.running() if each.spec.name == f"node-{number}"]
        former.send_signal(signal.SIGTERM)
        assert former.wait(30) is not None
        self.start("node", number=number)
        self.await_ready(number)

    def running(self) -> list[ManagedProcess]:
        return [process for process in self._processes if process.returncode is None]

    def token(self, role: str) -> str:
        return (self.data / f"{role}-token").read_text().strip()

    def stop(self) -> None:
        for process in reversed(self._processes):
            process.stop()
        self._watchdog.close()

    def logs(self) -> str:
        return "\n".join(f"{each.log.path.name}:\n{each.log.tail(30)}" for each in self._processes)


@pytest.fixture
def installation(
    tmp_path: Path, empty_database_url: str, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Installation]:
    servers = {"DATABASE_URL": empty_database_url, "REDIS_URL": redis_url}
    authority = Authority(tmp_path, "authority")
    monkeypatch.setenv("SCALABLE_TLS_CA", str(authority.file))  # For the test's own clients.
    installed = Installation(tmp_path, servers, authority)
    yield installed
    installed.stop()
    sys.stdout.write(installed.logs())


def one_off(word: str) -> str:
    """Return the one-off code block that contains `word`."""
    (found,) = [text for text in pages.blocks("bash") if word in text and "exec " not in text]
    return found


@pytest.mark.spark
@pytest.mark.timeout(900)
@pytest.mark.nightly
async def test_documented_installation_reports_load_and_survives_rolling_restart(
    installation: Installation,
) -> None:
    await asyncio.to_thread(start_all, installation)
    with Admin(",".join(map(installation.url, (1, 2))), installation.token("admin")) as admin:
        await asyncio.to_thread(check_processes, installation, admin)
        await restart_nodes_under_load(installation, admin)
        await asyncio.to_thread(check_load_reporter_needs_no_server_credentials, installation, admin)
    for process in installation.running():
        process.send_signal(signal.SIGTERM)
    for process in installation.running():
        status = await asyncio.to_thread(process.wait, 60)
        assert status in {0, -signal.SIGTERM}, (process.spec.name, status)


def start_all(installation: Installation) -> None:
    """Follow the guide's steps in order."""
    installation.configure()
    installation.run(one_off("token_urlsafe"))
    assert "no issues" in installation.run(one_off("server prepare"))
    for name in ("admin-token", "system-token", "admin-password"):
        assert stat.S_IMODE((installation.data / name).stat().st_mode) == 0o600
    for number in (1, 2):
        installation.start("node", number=number)
    for process in ("worker", "beat"):
        installation.start(process)
    for number in (1, 2):
        installation.await_ready(number)


def check_processes(installation: Installation, admin: Admin) -> None:
    """Check that the nodes, the worker and beat all work."""
    admin.create_topic(TOPIC)
    admin.split(TOPIC, 0)  # Requires the worker.
    (worker,) = [each for each in installation.running() if each.spec.name == "worker-1"]
    assert "***" not in worker.log.path.read_text()
    urls = {node["url"] for node in admin.list_nodes()}
    assert urls == {installation.url(1), installation.url(2)}
    wait_until(lambda: admin.list_decisions(TOPIC) != [])  # Requires beat.


def metric(admin: Admin, name: str) -> float | None:
    found = re.search(rf"^{name} (\S+)$", admin.get_metrics(), re.MULTILINE)
    return float(found[1]) if found else None


def check_load_reporter_needs_no_server_credentials(installation: Installation, admin: Admin) -> None:
    reporter = installation.start("load-report")
    # A finished micro-batch has sent its report, but nodes cache metrics for a while.
    done = installation.data / "spark" / "load-report" / "status.json"
    wait_until(done.exists, timeout_seconds=SPARK_SECONDS)
    wait_until(lambda: metric(admin, "scalable_load_pipeline_seen") == 1, timeout_seconds=START_SECONDS)
    environment = psutil.Process(reporter.pid).environ()
    assert "SCALABLE_DATA_DIR" in environment
    assert not {"DATABASE_URL", "REDIS_URL", "SCALABLE_TOKEN_SECRET_FILE"} & set(environment)
    reporter.stop()


async def restart_nodes_under_load(installation: Installation, admin: Admin) -> None:
    """Restart each node while publishing, and check that every message is stored exactly once."""
    stop, sent = asyncio.Event(), 0
    urls = [installation.url(number) for number in (1, 2)]
    async with AsyncProducer(urls, TOPIC, token=installation.token("admin")) as producer:

        async def produce() -> int:
            count = 0
            while not stop.is_set():
                await producer.send(f"key-{count % 7}", b"value")
                count += 1
            return count

        producing = asyncio.create_task(produce())
        for number in (1, 2):
            await asyncio.to_thread(installation.restart_node, number)
        stop.set()
        sent = await producing
    assert sent > 0
    stored = sum(
        each["endOffset"] - each["startOffset"] for each in admin.get_positions(TOPIC)["segments"].values()
    )
    assert stored == sent
