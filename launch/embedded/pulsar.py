"""An optional Apache Pulsar standalone on loopback ports, without authentication."""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from launch.java import java_environment
from launch.ports import HOST, free_port
from launch.processes.process import LaunchError, ProcessSpec
from launch.programs import cache_home
from launch.services import is_healthy
from scalable.utils.files import make_private_directory

VERSION = "5.0.2"
POM = Path(__file__).with_name("pulsar-pom.xml")
DOWNLOAD_TIMEOUT_SECONDS = 1_800
SILENCE_MS = 120_000
"""Maven's own limit for a silent connection is 30 minutes."""
PROGRESS_INTERVAL_SECONDS = 10
INSTALL_HINT = (
    f"set PULSAR_HOME to an unpacked Apache Pulsar {VERSION} binary release, "
    "or unset it and install Maven (Debian: `apt-get install maven`) to have Pulsar downloaded"
)
JAVA_OPTIONS = (
    "-Xmx2g",
    "-XX:MaxDirectMemorySize=2g",
    "-Djava.net.preferIPv4Stack=true",
    "-Dio.netty.tryReflectionSetAccessible=true",
    "--add-opens=java.management/sun.management=ALL-UNNAMED",
    *(
        f"--add-opens=java.base/{package}=ALL-UNNAMED"
        for package in (
            "java.io",
            "java.nio",
            "java.util.zip",
            "jdk.internal.misc",
            "jdk.internal.platform",
            "sun.net",
        )
    ),
)
SETTINGS = {
    "clusterName": "standalone",
    "bindAddress": HOST,
    "advertisedAddress": HOST,
    "listeningInterface": "lo" if sys.platform == "linux" else "lo0",
    "allowLoopback": "true",
    "managedLedgerDefaultEnsembleSize": "1",
    "managedLedgerDefaultWriteQuorum": "1",
    "managedLedgerDefaultAckQuorum": "1",
    "journalSyncData": "true",
    "journalMaxGroupWaitMSec": "1",
    # With the bookie's default, the broker would retry a message of the maximum size forever.
    "nettyMaxFrameSizeBytes": "5253120",
    # By default, the bookie becomes read-only on a disk that is 95% full.
    "diskUsageThreshold": "0.999",
    "diskUsageWarnThreshold": "0.99",
}


@dataclass(frozen=True)
class EmbeddedPulsar:
    """A standalone's addresses and process. Running `spec` again restarts it with the same data and ports."""

    service_url: str
    admin_url: str
    spec: ProcessSpec


def embedded_pulsar(
    *,
    directory: Path,
    report: Callable[[str], None],
    settings: Mapping[str, str] | None = None,
    version: str = VERSION,
) -> EmbeddedPulsar:
    """Download Pulsar if necessary, write its configuration and return the service definition.

    Args:
        directory: Holds the configuration and the data. An earlier run's data is kept.
        report: Receives lines of progress.
        settings: Additional broker and bookie settings.
        version: Another release of Pulsar, which Maven downloads.

    Raises:
        LaunchError: Pulsar or a recent Java runtime is not available.
    """
    libraries = find_libraries(report, version=version)
    java = java_environment()
    make_private_directory(directory)
    broker_port, web_port, bookie_port = _choose_ports(directory / "ports")
    merged = {**SETTINGS, **(settings or {}), "brokerServicePort": broker_port, "webServicePort": web_port}
    (directory / "standalone.conf").write_text("".join(f"{key}={value}\n" for key, value in merged.items()))
    admin_url = f"http://{HOST}:{web_port}"
    spec = ProcessSpec(
        name="pulsar",
        argv=(
            str(Path(java["JAVA_HOME"], "bin", "java")),
            *JAVA_OPTIONS,
            *("-cp", str(libraries / "*"), "org.apache.pulsar.PulsarStandaloneStarter"),
            *("--config", "standalone.conf", "--bookkeeper-port", str(bookie_port)),
            *("--no-functions-worker", "--no-stream-storage"),
        ),
        environment=java,
        directory=directory,
        ready=lambda: is_healthy(f"{admin_url}/admin/v2/namespaces/public/default"),
        ready_timeout_seconds=300,
    )
    return EmbeddedPulsar(f"pulsar://{HOST}:{broker_port}", admin_url, spec)


def saved_admin_url(directory: Path) -> str | None:
    """Return the admin URL of the standalone that last used `directory`, if any."""
    path = directory / "ports"
    return f"http://{HOST}:{path.read_text().split()[1]}" if path.exists() else None


def _choose_ports(path: Path) -> list[int]:
    """Prefer the ports of the previous run, so that configured clients find the restarted broker."""
    previous = map(int, path.read_text().split()) if path.exists() else (0, 0, 0)
    ports = [free_port(port) for port in previous]
    path.write_text(" ".join(map(str, ports)))
    return ports


def find_libraries(
    report: Callable[[str], None], *, artifact: str = "pulsar-broker", version: str = VERSION
) -> Path:
    """Return the directory of an artifact's jars: in PULSAR_HOME, or else in a cache that Maven fills."""
    if version == VERSION and (home := os.environ.get("PULSAR_HOME")):
        libraries = Path(home, "lib").resolve()
        if not any(libraries.glob("*pulsar-broker*.jar")):
            raise LaunchError(f"PULSAR_HOME is set, but {libraries} has no Pulsar broker", INSTALL_HINT)
        return libraries
    return resolve_libraries(artifact, POM, report, version=version)


def resolve_libraries(
    artifact: str, pom: Path, report: Callable[[str], None], *, version: str = VERSION
) -> Path:
    """Return the cached jars of a Maven project, which gets the artifact and version as properties."""
    libraries = cache_home() / f"{artifact}-{version}"
    if not libraries.exists():
        _download(artifact, version, pom, libraries, report)
    return libraries


def _download(artifact: str, version: str, pom: Path, libraries: Path, report: Callable[[str], None]) -> None:
    if shutil.which("mvn") is None:
        raise LaunchError("neither Apache Pulsar nor Maven was found", INSTALL_HINT)
    report(f"downloading Apache Pulsar {version} to {libraries} (up to 250 MB, first run only)")
    libraries.parent.mkdir(parents=True, exist_ok=True)
    # The rename keeps an interrupted download out of the cache.
    with tempfile.TemporaryDirectory(dir=libraries.parent) as project:
        shutil.copy(pom, Path(project, "pom.xml"))
        _run_maven(artifact, version, project, report)
        if not libraries.exists():  # Another process may have finished first.
            Path(project, "lib").rename(libraries)


def _run_maven(artifact: str, version: str, project: str, report: Callable[[str], None]) -> None:
    argv = (
        *("mvn", "--batch-mode", "--quiet", "dependency:copy-dependencies", f"-Dpulsar.version={version}"),
        f"-Dpulsar.artifact={artifact}",
        *("-DoutputDirectory=lib", "-DincludeScope=runtime", "-Dmdep.prependGroupId=true"),
        f"-Dmaven.wagon.rto={SILENCE_MS}",  # Maven 3.8
        f"-Daether.connector.requestTimeout={SILENCE_MS}",  # Maven 3.9 and later
    )
    started = time.monotonic()
    with subprocess.Popen(
        argv, cwd=project, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as maven:
        try:
            while time.monotonic() - started < DOWNLOAD_TIMEOUT_SECONDS:
                try:
                    output, _ = maven.communicate(timeout=PROGRESS_INTERVAL_SECONDS)
                except subprocess.TimeoutExpired:
                    report(f"still downloading after {time.monotonic() - started:.0f} s")
                    continue
                if maven.returncode != 0:
                    raise LaunchError(f"Maven could not download Pulsar:\n{output[-2_000:]}", INSTALL_HINT)
                return
        finally:
            maven.kill()
    raise LaunchError(f"Maven did not finish within {DOWNLOAD_TIMEOUT_SECONDS} s", "try again to resume")


if __name__ == "__main__":  # Download Java and the named artifacts ahead of their first use.
    java_environment()
    for name in sys.argv[1:]:
        find_libraries(print, artifact=name)
