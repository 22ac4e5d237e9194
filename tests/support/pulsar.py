"""A real Apache Pulsar broker, and Java programs that use Apache's clients."""

import os
import shutil
import subprocess
import uuid
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from typing import NoReturn

import pytest

from launch.embedded.pulsar import embedded_pulsar, find_libraries
from launch.processes.process import LaunchError
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.client import PulsarConfig
from tests.support.jvm import FAST_OPTIONS
from tools.sandbox import Sandbox

CLIENT_ARTIFACT = "pulsar-client-tools"
BROKER_SETTINGS = {
    "statsUpdateFrequencyInSecs": "2",
    "statsUpdateInitialDelayInSecs": "1",
    "scalableTopicLoadReportIntervalSeconds": "1",
    "defaultNumberOfNamespaceBundles": "1",
    "activeConsumerFailoverDelayTimeMillis": "0",
    "journalSyncData": "false",
}
JAVA_OPTIONS = ("-Xmx512m", *FAST_OPTIONS)


@dataclass(frozen=True)
class PulsarCluster:
    """The broker that all tests share. Tests must not stop it."""

    service_url: str
    admin_url: str

    @property
    def config(self) -> PulsarConfig:
        return PulsarConfig(service_url=self.service_url, admin_url=self.admin_url)

    @property
    def environment(self) -> dict[str, str]:
        """The settings that point a node or worker at this broker."""
        return {"PULSAR_URL": self.service_url, "PULSAR_ADMIN_URL": self.admin_url}

    def admin(self) -> PulsarAdmin:
        return PulsarAdmin(self.config, timeout_seconds=60)

    def create_namespace(self) -> str:
        """Create an empty namespace and return its name as `tenant/namespace`."""
        name = f"public/test-{uuid.uuid4().hex[:12]}"
        with self.admin() as admin:
            admin.request("PUT", f"namespaces/{name}", json={})
        return name


def start_cluster(sandbox: Sandbox) -> PulsarCluster:
    """Start a standalone, unless TEST_PULSAR_URL and TEST_PULSAR_ADMIN_URL name a running one."""
    if find_spec("pulsar") is None:
        skip_or_fail("pulsar-client is not installed: use `./run test --extended`")
    if url := os.environ.get("TEST_PULSAR_URL"):
        return PulsarCluster(url, os.environ["TEST_PULSAR_ADMIN_URL"])
    try:
        broker = embedded_pulsar(
            directory=sandbox.directory / "pulsar", report=print, settings=BROKER_SETTINGS
        )
    except LaunchError as error:
        skip_or_fail(f"{error.message}: {error.hint}")
    java, *arguments = broker.spec.argv
    sandbox.run(replace(broker.spec, argv=(java, *FAST_OPTIONS, *arguments)))
    return PulsarCluster(broker.service_url, broker.admin_url)


def java_command(source: Path, *arguments: str, artifact: str = CLIENT_ARTIFACT) -> list[str]:
    """Return the command that compiles and runs one source file with Apache's clients and CLI."""
    compiler = shutil.which("javac")
    if compiler is None:
        skip_or_fail("no JDK was found: install version 17 or newer")
    try:
        libraries = find_libraries(print, artifact=artifact)
    except LaunchError as error:
        skip_or_fail(f"{error.message}: {error.hint}")
    java = Path(compiler).resolve().with_name("java")
    return [str(java), *JAVA_OPTIONS, "-cp", str(libraries / "*"), str(source), *arguments]


def run_java(
    source: Path, *arguments: str, timeout_seconds: float = 240, artifact: str = CLIENT_ARTIFACT
) -> str:
    """Run a Java program to a successful end and return its standard output."""
    result = subprocess.run(
        java_command(source, *arguments, artifact=artifact),
        capture_output=True,
        text=True,
        timeout=timeout_seconds,
        check=False,
    )
    assert result.returncode == 0, f"{result.stdout[-4_000:]}\n{result.stderr[-4_000:]}"
    return result.stdout


def skip_or_fail(reason: str) -> NoReturn:
    """Skip the test on a developer's machine. CI must run every test."""
    if os.environ.get("CI"):
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)
