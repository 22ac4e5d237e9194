"""Build both wheels, install each into an empty environment and use it."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import zipfile
from dataclasses import replace
from pathlib import Path

import httpx
import psutil
import pytest

from launch.ports import free_port
from launch.services import web_spec, worker_spec
from scalable.client import Admin
from tests.support.paths import ROOT
from tests.support.processes import LiveNode, ProcessFactory, token
from tools.lock import entries, lock_path
from webui import vendor

pytestmark = pytest.mark.slow

TOPIC = "public/default/packaged"
MAX_CLIENT_BYTES = 80_000_000
UV = shutil.which("uv") or shutil.which("uv", path=Path(sys.executable).parent)
APPLICATION = """
import sys
from importlib.util import find_spec
from scalable.client import Producer, StreamConsumer

assert not any(map(find_spec, ["django", "pyspark", "tasks", "spark", "webui", "scalable.settings"]))
url, topic, token = sys.argv[1:]
with StreamConsumer(url=url, topic=topic, subscription="billing", token=token) as consumer:
    with Producer(url=url, topic=topic, token=token) as producer:
        producer.send("key", b"hello")
    print(consumer.receive(30).value.decode())
"""
SPARK_JOB = """
import sys
from scalable.spark import ScalableTopicSource

url, topic, token = sys.argv[1:]
reader = ScalableTopicSource({"url": url, "topic": topic, "token": token}).reader(None)
print(*(batch["value"][0] for part in reader.partitions() for batch in reader.read(part)))
"""


def run(*command: str | Path, cwd: Path, **variables: str) -> str:
    inherited = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    environment = {**inherited, **variables, "PYTHONPATH": ""}
    result = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def build_wheel(project: Path, directory: Path) -> Path:
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", directory, cwd=project)
    (wheel,) = directory.glob("*.whl")
    return wheel


def pinned_versions(lock: str = "server") -> str:
    return "\n".join(entry.partition(" \\\n")[0] for entry in entries(lock_path(lock).read_text()))


def oldest_client_versions() -> str:
    """Pin each client dependency to its lower bound. All other tests use the pinned versions."""
    ranges = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    return "\n".join(ranges).replace(">=", "==")


def install(directory: Path, *wheels: Path | str, pins: str) -> Path:
    """Install the wheels into a new environment, constrained by `pins`. Return its `bin` directory."""
    run(sys.executable, "-m", "venv", "--without-pip", "venv", cwd=directory)
    python = directory / "venv" / "bin" / "python"
    (directory / "pins.txt").write_text(re.sub(r"\[.*?\]", "", pins))  # constraints cannot have extras
    if UV:
        run(
            UV,
            "pip",
            "install",
            "--python",
            python,
            "-c",
            "pins.txt",
            *wheels,
            cwd=directory,
            UV_SYSTEM_CERTS="1",
        )
    else:
        run(
            sys.executable,
            "-m",
            "pip",
            "--python",
            python,
            "install",
            "-c",
            "pins.txt",
            *wheels,
            cwd=directory,
        )
    return python.parent


def link_spark_extra(programs: Path) -> None:
    """Add the `spark` extra's packages from this environment, because installing PySpark takes minutes."""
    extra = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]["spark"]
    (packages,) = programs.parent.glob("lib/*/site-packages")
    for name in ("py4j", *(re.split(r"\W", requirement)[0] for requirement in extra)):  # PySpark needs py4j.
        (packages / name).symlink_to(Path(sysconfig.get_path("platlib"), name))


def list_files(wheel: Path) -> set[str]:
    with zipfile.ZipFile(wheel) as archive:
        return {name for name in archive.namelist() if ".dist-info/" not in name}


@pytest.fixture(scope="module")
def client_wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(ROOT, tmp_path_factory.mktemp("client"))


@pytest.fixture(scope="module")
def server_wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(ROOT / "deploy" / "server", tmp_path_factory.mktemp("server"))


def test_each_product_file_is_in_exactly_one_wheel(client_wheel: Path, server_wheel: Path) -> None:
    client, server = list_files(client_wheel), list_files(server_wheel)
    assert "scalable/py.typed" in client
    assert not client & server
    assert client | server == {
        path.relative_to(ROOT).as_posix()
        for package in ("scalable", "spark", "tasks", "webui")
        for path in (ROOT / package).rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
    } | {name for name in server if name.startswith("launch/")}
    assert "launch/commands.py" not in server


def test_client_wheel_is_small_and_works(client_wheel: Path, live_node: LiveNode, tmp_path: Path) -> None:
    programs = install(tmp_path, client_wheel, pins=oldest_client_versions())
    url, admin_token = live_node.url, live_node.admin_token

    run(
        programs / "scalable-topics",
        "topics",
        "create",
        TOPIC,
        cwd=tmp_path,
        SCALABLE_URL=url,
        SCALABLE_TOKEN=admin_token,
    )
    assert run(programs / "python", "-c", APPLICATION, url, TOPIC, admin_token, cwd=tmp_path) == "hello\n"
    assert sum(path.stat().st_size for path in (programs.parent / "lib").rglob("*")) < MAX_CLIENT_BYTES
    link_spark_extra(programs)
    assert run(programs / "python", "-c", SPARK_JOB, url, TOPIC, admin_token, cwd=tmp_path) == "b'hello'\n"


def test_server_wheel_runs_a_node_and_a_worker(
    client_wheel: Path,
    server_wheel: Path,
    processes: ProcessFactory,
    service_environment: dict[str, str],
    tmp_path: Path,
) -> None:
    programs = install(tmp_path, client_wheel, server_wheel, pins=pinned_versions())
    run(programs / "scalable-topics-server", "prepare", tmp_path, cwd=tmp_path, **service_environment)
    assert (tmp_path / "system-token").exists()
    environment = {**service_environment, "PYTHONPATH": ""}
    port = free_port()
    for spec in (web_spec(port=port, environment=environment), worker_spec(environment=environment)):
        processes.run(replace(spec, argv=(str(programs / "python"), *spec.argv[1:]), directory=tmp_path))
    url = f"http://127.0.0.1:{port}"

    with Admin(url, token("admin")) as admin:
        admin.create_topic(TOPIC)
        admin.split(TOPIC, 0)
        assert len(admin.get_topic(TOPIC)["segments"]) == 3
    login_page = httpx.get(url, follow_redirects=True, timeout=25).raise_for_status()
    assets = re.findall(r'"(/static/[^"]+)"', login_page.text)
    assets += [f"/static/webui/vendor/{each.name}/{name}" for each in vendor.PACKAGES for name in each.files]
    assert {httpx.get(url + asset, timeout=25).status_code for asset in assets} == {200}


@pytest.mark.timeout(900)
def test_example_project_passes_its_tests_with_only_the_wheels(
    client_wheel: Path, server_wheel: Path, tmp_path: Path
) -> None:
    """The project has only the client and Django. The fixtures find the server in another environment."""
    pins = "\n".join(pinned_versions(name) for name in ("server", "local", "dev"))
    server, project = tmp_path / "server", tmp_path / "project"
    server.mkdir()
    shutil.copytree(ROOT / "examples" / "django_shop", project)
    server_programs = install(server, client_wheel, f"{server_wheel}[dev]", pins=pins)
    programs = install(project, f"{client_wheel}[django]", "pytest-django", "pytest-xdist", pins=pins)
    assert not (programs / "celery").exists()

    run(programs / "python", "manage.py", "makemigrations", "--check", cwd=project)
    search_path = f"{server_programs}{os.pathsep}{os.environ['PATH']}"
    output = run(
        programs / "pytest", "-n", "2", f"--basetemp={tmp_path / 'run'}", cwd=project, PATH=search_path
    )

    assert "4 passed" in output
    commands = [" ".join(each.info["cmdline"] or ()) for each in psutil.process_iter(["cmdline"])]
    assert [command for command in commands if str(tmp_path) in command] == []
    assert not list((tmp_path / "run").glob("scalable-topics/*/data/postgres"))
