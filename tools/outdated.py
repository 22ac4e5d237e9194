"""`./run lock --outdated`: list the pinned packages and programs that have a newer release.

Each ecosystem is asked through its own tool, so that the user's mirrors apply. This needs Maven and Go.
"""

import asyncio
import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

import rattler

from launch import java
from launch.check import BIOME_PACKAGE
from launch.embedded import postgres, pulsar, valkey
from launch.node import NODE_PACKAGE, install_node
from launch.programs import CHANNEL
from tools.go import GO_PACKAGE
from tools.interface import OASDIFF
from tools.lock import BEAM_SOURCE, LOCKS, ROOT, compile_requirements
from webui import bundle, vendor

TIMEOUT_SECONDS = 300
NPM_PROJECTS = ("locks/openapi-typescript", "locks/typescript", "tests/support/oidc")
MAVEN_RELEASE = re.compile(r"\d{1,4}([.-]\d+)*")
POM_NAMESPACE = {"": "http://maven.apache.org/POM/4.0.0"}


class Pin(NamedTuple):
    ecosystem: str
    name: str
    version: str


# The pins


def list_pins() -> list[Pin]:
    """Return what is pinned by hand, except the servers that only a benchmark or a nightly test starts.

    `./run lock --upgrade` updates the indirect Python packages.
    """
    conda_packages = [
        *(postgres.PACKAGE, valkey.PACKAGE, java.PACKAGE),
        *(BIOME_PACKAGE, GO_PACKAGE, NODE_PACKAGE),
    ]

    pins = {
        *_list_python_pins(),
        *_list_npm_pins(),
        *_list_maven_pins(),
        *(Pin("conda-forge", *package.split("==")) for package in conda_packages),
        Pin("Go", *OASDIFF),
    }
    return sorted(pins)


def _list_python_pins() -> Iterator[Pin]:
    for source in (*(source for source, _ in LOCKS.values()), BEAM_SOURCE):
        text = (ROOT / source).read_text()
        for name, version in re.findall(r"^([\w.-]+)(?:\[.*\])?==([\w.]+)", text, re.MULTILINE):
            yield Pin("PyPI", name.lower(), version)


def _list_npm_pins() -> Iterator[Pin]:
    yield from (Pin("npm", package.name, package.version) for package in vendor.PACKAGES)
    yield Pin("npm", "esbuild", bundle.ESBUILD_VERSION)

    for project in NPM_PROJECTS:
        dependencies = json.loads((ROOT / project / "package.json").read_text())["dependencies"]
        yield from (Pin("npm", name, version) for name, version in dependencies.items())


def _list_maven_pins() -> Iterator[Pin]:
    yield Pin("Maven", "org.apache.pulsar:pulsar-broker", pulsar.VERSION)

    project = ElementTree.parse(ROOT / "flink/pom.xml")
    flink_version = project.findtext("properties/flink.version", "", POM_NAMESPACE)
    for dependency in project.iterfind("dependencies/dependency", POM_NAMESPACE):
        group, artifact, version = (
            dependency.findtext(field, "", POM_NAMESPACE) for field in ("groupId", "artifactId", "version")
        )
        yield Pin("Maven", f"{group}:{artifact}", version.replace("${flink.version}", flink_version))


# The newest releases


def _run(*argv: str | Path, directory: str | None = None, **environment: str) -> str:
    return subprocess.check_output(
        argv, cwd=directory, env={**os.environ, **environment}, text=True, timeout=TIMEOUT_SECONDS
    ).strip()


def _find_on_pypi(name: str) -> str:
    """The newest release that supports our oldest Python."""
    with tempfile.TemporaryDirectory() as directory:
        source = Path(directory, "requirements.in")
        source.write_text(name)
        result = source.with_suffix(".txt")
        compile_requirements(
            source, "--no-deps", "--quiet", "--fork-strategy=fewest", "--output-file", result
        )
        return result.read_text().split()[0].partition("==")[2]


def _find_on_npm(name: str) -> str:
    programs = install_node() / "bin"
    path = f"{programs}{os.pathsep}{os.environ['PATH']}"
    return _run(programs / "npm", "view", "--silent", name, "version", PATH=path)


def _find_on_maven(name: str) -> str:
    """Choose from the list that Maven downloads. Its own RELEASE can be an alpha, or an old dated build."""
    with tempfile.TemporaryDirectory() as directory:
        options = (f"-Dartifact={name}:RELEASE:pom", "-DoutputDirectory=.", "--update-snapshots")
        _run("mvn", "--batch-mode", "--quiet", "dependency:copy", *options, directory=directory)

    group, artifact = name.split(":")
    folder = Path.home().joinpath(".m2/repository", *group.split("."), artifact)
    listings = map(ElementTree.parse, folder.glob("maven-metadata-*.xml"))
    versions = [element.text or "" for listing in listings for element in listing.iterfind(".//version")]
    return max(filter(MAVEN_RELEASE.fullmatch, versions), key=rattler.Version)


def _find_on_conda_forge(name: str) -> str:
    client = rattler.Client.from_config(rattler.Config.load_from_default_locations("scalable-topics"))
    solution = rattler.solve(
        [CHANNEL],
        [name],
        gateway=rattler.Gateway(client=client),
        virtual_packages=rattler.VirtualPackage.detect(),
    )
    (version,) = (record.version for record in asyncio.run(solution) if record.name.normalized == name)
    return str(version)


def _find_go_module(name: str) -> str:
    return _run("go", "list", "-m", "-f", "{{.Version}}", f"{name}@latest").removeprefix("v")


FINDERS: dict[str, Callable[[str], str]] = {
    "PyPI": _find_on_pypi,
    "npm": _find_on_npm,
    "Maven": _find_on_maven,
    "conda-forge": _find_on_conda_forge,
    "Go": _find_go_module,
}


def find_newest(pin: Pin) -> str | None:
    """Return None, and print the cause, if the lookup fails."""
    try:
        return FINDERS[pin.ecosystem](pin.name)
    except Exception as error:  # Rattler's errors have no common base class.
        print(f"Could not look up {pin.name}: {error}", file=sys.stderr)
        return None


def main() -> int:
    """Return 1 if a lookup has failed."""
    pins = list_pins()
    with ThreadPoolExecutor(4) as threads:
        newest_versions = list(threads.map(find_newest, pins))

    outdated = [
        (pin, newest) for pin, newest in zip(pins, newest_versions, strict=True) if newest != pin.version
    ]
    for pin, newest in outdated:
        print(f"{pin.ecosystem:12} {pin.name:42} {pin.version:>14} -> {newest or 'unknown'}")
    print(f"{len(pins) - len(outdated)} of {len(pins)} pins are the newest release.")
    return int(None in newest_versions)


if __name__ == "__main__":
    sys.exit(main())
