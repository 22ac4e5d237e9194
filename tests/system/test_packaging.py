"""Build both wheels, install each into an empty environment and use it."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import zipfile
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path

import httpx
import psutil
import pytest
from packaging.requirements import Requirement

from launch.ports import free_port
from launch.programs import install as install_program
from launch.services import web_spec, worker_spec
from tests.support.client import application
from tests.support.paths import ROOT
from tests.support.processes import LiveNode, ProcessFactory, token
from tools.lock import entries, lock_path
from webui import vendor

pytestmark = pytest.mark.slow

TOPIC = "public/default/packaged"
MAX_CLIENT_BYTES = 80_000_000
UV = shutil.which("uv") or shutil.which("uv", path=Path(sys.executable).parent)
SERVER = ROOT / "deploy" / "server"
NEWEST_PYTHON = ("python==3.15.0", "python_abi 3.15.* *_cp315")
NEWEST_DJANGO = "6.1.4"
GUIDE = ROOT / "docs" / "how-to" / "testing.md"
INSTALL_GUIDE = GUIDE.with_name("install.md")
CLONE = "/path/to/scalable-topics"
OWN_MODULES_TEST = """
import launch, spark, tasks, webui

def test_application_keeps_its_modules(scalable_namespace):
    assert {module.OWNER for module in (launch, spark, tasks, webui)} == {"shop"}
"""
FIND_SERVER_MODULES = """
from importlib.util import find_spec
print(*filter(find_spec, ["django", "pyspark", "tasks", "spark", "webui", "scalable.settings"]))
"""
SPARK_JOB = """
import sys
from scalable.spark import ScalableTopicSource

url, topic, token = sys.argv[1:]
reader = ScalableTopicSource({"url": url, "topic": topic, "token": token}).reader(None)
for part in reader.partitions():
    print(*(int(value) for batch in reader.read(part) for value in batch["value"].to_pylist()))
"""


def run(*command: str | Path, cwd: Path, **variables: str) -> str:
    inherited = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    environment = {**inherited, "PYTHONPATH": "", **variables}
    result = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def build_wheel(project: Path, directory: Path) -> Path:
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", directory, cwd=project)
    (wheel,) = directory.glob("*.whl")
    return wheel


def read_ranges(*projects: Path) -> list[Requirement]:
    files = [tomllib.loads((project / "pyproject.toml").read_text()) for project in projects]
    return [Requirement(each) for file in files for each in file["project"]["dependencies"]]


def locked_versions() -> list[Requirement]:
    locks = [lock_path(name).read_text() for name in ("server", "local", "dev")]
    return [Requirement(entry.partition(" \\\n")[0]) for lock in locks for entry in entries(lock)]


def lowest_versions(*projects: Path) -> list[Requirement]:
    """Pin the direct dependencies to their lower bounds. For a shared one, the last project decides."""
    lowest = {
        each.name: bound.version
        for each in read_ranges(*projects)
        for bound in each.specifier
        if bound.operator in (">=", "~=")
    }
    # A new release of an indirect dependency must not change the result.
    ceilings = [Requirement(str(each).replace("==", "<=", 1)) for each in locked_versions()]
    return [*ceilings, *(Requirement(f"{name}=={version}") for name, version in lowest.items())]


def install(
    directory: Path, *wheels: Path | str, pins: list[Requirement], python: Path | str = sys.executable
) -> Path:
    """Install the wheels into a new environment, constrained by `pins`. Return its `bin` directory."""
    run(python, "-m", "venv", "--without-pip", "venv", cwd=directory)
    programs = directory / "venv" / "bin"
    (directory / "pins.txt").write_text("\n".join(map(str, pins)))
    target = f"--python={programs / 'python'}"
    installer = (UV, "pip", "install", target) if UV else (sys.executable, "-m", "pip", target, "install")
    run(*installer, "-c", "pins.txt", *wheels, cwd=directory, UV_SYSTEM_CERTS="1")
    return programs


def use_cli_and_sdk(programs: Path, url: str, directory: Path) -> None:
    call = partial(run, cwd=directory, SCALABLE_URL=url, SCALABLE_TOKEN=token("admin"))
    (directory / "tests").symlink_to(ROOT / "tests")  # ROOT itself would hide the installed package.
    call(programs / "scalable-topics", "topics", "create", TOPIC)
    call(programs / "python", "-W", "error::DeprecationWarning", "-m", application.__name__, TOPIC)
    assert "packaged" in call(programs / "scalable-topics", "topics", "list", "public/default")


def link_spark_extra(programs: Path) -> None:
    """Add the `spark` extra's packages from this environment, because installing PySpark takes minutes."""
    extra = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]["spark"]
    (packages,) = programs.parent.glob("lib/*/site-packages")
    for name in ("py4j", *(re.split(r"\W", requirement)[0] for requirement in extra)):  # PySpark needs py4j.
        (packages / name).symlink_to(Path(sysconfig.get_path("platlib"), name))


def read_guide(start: str, client_wheel: Path, server_wheel: Path) -> list[str]:
    """Return the arguments of a command in the testing guide, with the wheels in place of their sources."""
    (line,) = re.findall(f"^{start} (.+)", GUIDE.read_text(), re.MULTILINE)
    return [
        each.replace(f"{CLONE}/deploy/server", str(server_wheel)).replace(CLONE, str(client_wheel))
        for each in shlex.split(line)
    ]


def write_own_modules(directory: Path, *others: str) -> dict[str, str]:
    """Give an application modules with the names of the server's packages. Return its shell's variables."""
    for name in ("launch", "spark", "tasks", "webui", *others):
        (directory / f"{name}.py").write_text('OWNER = "shop"')
    return {"PYTHONPATH": str(directory), "DJANGO_SETTINGS_MODULE": "shop.settings"}


def list_files(wheel: Path) -> set[str]:
    with zipfile.ZipFile(wheel) as archive:
        return {name for name in archive.namelist() if ".dist-info/" not in name}


@pytest.fixture(scope="module")
def client_wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(ROOT, tmp_path_factory.mktemp("client"))


@pytest.fixture(scope="module")
def server_wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(SERVER, tmp_path_factory.mktemp("server"))


@pytest.fixture(scope="module")
def server_programs(client_wheel: Path, server_wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The server, installed as in the guide but on its lowest versions. Other files test the locked ones."""
    assert UV, "The guide needs uv."
    directory = tmp_path_factory.mktemp("installed")
    (directory / "pins.txt").write_text("\n".join(map(str, lowest_versions(ROOT, SERVER))))
    arguments = read_guide("uv tool install", client_wheel, server_wheel)
    run(
        *(UV, "tool", "install", *arguments, "--constraints=pins.txt", f"--python={sys.executable}"),
        cwd=directory,
        UV_SYSTEM_CERTS="1",
        UV_TOOL_DIR=str(directory / "tools"),
        UV_TOOL_BIN_DIR=str(directory / "bin"),
    )
    return directory / "tools" / "scalable-topics-server" / "bin"


@pytest.fixture(scope="module")
def application_programs(
    client_wheel: Path, server_wheel: Path, tmp_path_factory: pytest.TempPathFactory
) -> Path:
    """An application's environment on the newest Python and Django, with what the guide adds to it."""
    python = install_program("python", *NEWEST_PYTHON) / "bin" / "python"
    pins = [pin for pin in locked_versions() if pin.name != "django"]
    pins.append(Requirement(f"django=={NEWEST_DJANGO}"))
    packages = [f"{client_wheel}[django]", "pytest-django", "pytest-xdist"]
    packages += read_guide("pip install", client_wheel, server_wheel)
    return install(tmp_path_factory.mktemp("application"), *packages, pins=pins, python=python)


def test_each_product_file_is_in_exactly_one_wheel(client_wheel: Path, server_wheel: Path) -> None:
    client, server = list_files(client_wheel), list_files(server_wheel)
    assert "scalable/py.typed" in client
    assert not client & server
    assert client | server == {
        path.relative_to(ROOT).as_posix()
        for package in ("scalable", "spark", "tasks", "webui")
        for path in (ROOT / package).rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
    } | {name for name in server if name.startswith("launch/")} | {"scalable_topics_server.py"}
    assert "launch/commands.py" not in server


@pytest.mark.timeout(900)
@pytest.mark.nightly
def test_wheel_build_of_the_guide_refuses_a_python_that_is_too_new(tmp_path: Path) -> None:
    (script,) = re.findall(r"```sh\n(python3 -m venv build.+?)```", INSTALL_GUIDE.read_text(), re.DOTALL)
    script = re.sub(r"(?<= )(build|wheels)\b", rf"{tmp_path}/\1", script)
    path = f"{install_program('python', *NEWEST_PYTHON) / 'bin'}{os.pathsep}{os.environ['PATH']}"
    with pytest.raises(AssertionError, match="'scalable-topics-server' requires a different Python"):
        run("sh", "-c", script, cwd=ROOT, PATH=path)


def test_wheels_allow_the_locked_versions() -> None:
    for allowed, locked in product(read_ranges(ROOT, SERVER), locked_versions()):
        if allowed.name == locked.name:
            assert all(pin.version in allowed.specifier for pin in locked.specifier), allowed


@pytest.mark.nightly
@pytest.mark.usefixtures("celery_worker_process")
def test_client_wheel_is_small_and_works_on_its_lowest_versions(
    client_wheel: Path, live_node: LiveNode, tmp_path: Path
) -> None:
    programs = install(tmp_path, client_wheel, pins=lowest_versions(ROOT))
    use_cli_and_sdk(programs, live_node.url, tmp_path)
    assert run(programs / "python", "-c", FIND_SERVER_MODULES, cwd=tmp_path).split() == []
    assert sum(path.stat().st_size for path in (programs.parent / "lib").rglob("*")) < MAX_CLIENT_BYTES
    link_spark_extra(programs)
    values = run(programs / "python", "-c", SPARK_JOB, live_node.url, TOPIC, token("admin"), cwd=tmp_path)
    assert list(map(int, values.split())) == list(range(application.MESSAGES))


@pytest.mark.timeout(900)
@pytest.mark.usefixtures("celery_worker_process")
@pytest.mark.nightly
def test_client_wheel_works_on_the_newest_python(
    application_programs: Path, live_node: LiveNode, tmp_path: Path
) -> None:
    use_cli_and_sdk(application_programs, live_node.url, tmp_path)


@pytest.mark.timeout(900)
@pytest.mark.nightly
def test_server_wheel_runs_on_its_lowest_versions_in_the_shell_of_an_application(
    server_programs: Path, processes: ProcessFactory, service_environment: dict[str, str], tmp_path: Path
) -> None:
    project = tmp_path / "project"
    project.mkdir()
    environment = {**service_environment, **write_own_modules(project, "django", "scalable")}
    server = str(server_programs / "scalable-topics-server")
    run(server_programs / "scalable-topics-dev", "--help", cwd=project, **environment)
    run(server, "prepare", tmp_path, cwd=project, **environment)
    assert (tmp_path / "system-token").exists()
    port = free_port()
    # Without a URL, `serve` derives one and starts the node in a new interpreter.
    web = web_spec(port=port, environment={**environment, "SCALABLE_NODE_URL": ""})
    for spec in (web, worker_spec(environment=environment)):
        arguments = spec.argv[spec.argv.index("scalable") + 1 :]
        processes.run(replace(spec, argv=(server, *arguments), directory=project))
    url = f"http://127.0.0.1:{port}"

    use_cli_and_sdk(server_programs, url, tmp_path)
    login_page = httpx.get(url, follow_redirects=True, timeout=25).raise_for_status()
    assets = re.findall(r'"(/static/[^"]+)"', login_page.text)
    assets += [f"/static/webui/vendor/{each.name}/{name}" for each in vendor.PACKAGES for name in each.files]
    assert {httpx.get(url + asset, timeout=25).status_code for asset in assets} == {200}


@pytest.mark.timeout(900)
@pytest.mark.nightly
def test_application_on_the_newest_django_passes_its_tests_by_following_the_guide(
    application_programs: Path, server_programs: Path, tmp_path: Path
) -> None:
    project = shutil.copytree(ROOT / "examples" / "django_shop", tmp_path / "project")
    first_example = re.findall(r"```python\n(.+?)```", GUIDE.read_text(), re.DOTALL)[0]
    (project / "tests" / "test_guide.py").write_text(first_example + OWN_MODULES_TEST)
    assert run(application_programs / "python", "-c", FIND_SERVER_MODULES, cwd=tmp_path).split() == ["django"]
    call = partial(
        run,
        cwd=project,
        PATH=f"{server_programs}{os.pathsep}{os.environ['PATH']}",
        PYTHONWARNINGS="error::DeprecationWarning,error::PendingDeprecationWarning",
        **write_own_modules(project),
    )

    call(application_programs / "python", "manage.py", "makemigrations", "--check")
    output = call(application_programs / "pytest", "-v", "-n", "2", f"--basetemp={tmp_path / 'run'}")

    assert f"django: version: {NEWEST_DJANGO}" in output
    assert {"test_guide", "test_orders"} <= set(re.findall(r"PASSED tests/(\w+)", output))
    commands = [" ".join(each.info["cmdline"] or ()) for each in psutil.process_iter(["cmdline"])]
    assert [
        command for command in commands if str(tmp_path) in command or str(server_programs) in command
    ] == []
    assert not list((tmp_path / "run").glob("scalable-topics/*/data/postgres"))
