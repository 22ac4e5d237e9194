"""Spark fixtures."""

import os
from collections.abc import Iterator

import pytest
from pyspark.sql import SparkSession

from launch.java import java_environment
from spark.session import make_session
from tests.system.spark.cluster import Cluster, start_cluster
from tools.sandbox import ProcessFactory, Sandbox

SETTINGS = {
    "spark.sql.shuffle.partitions": "1",
    "spark.sql.adaptive.enabled": "false",
    # The tests run the same queries many times, and nobody reads their plans.
    "spark.sql.codegen.cache.maxEntries": "2000",
    "spark.sql.ui.explainMode": "simple",
    "spark.sql.ui.retainedExecutions": "20",
}


@pytest.fixture(scope="session")
def java() -> dict[str, str]:
    """Environment variables that locate Java."""
    return java_environment()


@pytest.fixture(scope="session")
def session(java: dict[str, str], tmp_path_factory: pytest.TempPathFactory) -> Iterator[SparkSession]:
    """A local session, shared because starting a JVM is slow."""
    os.environ.update(java)
    started = make_session(
        name="tests",
        master="local[2]",
        directory=tmp_path_factory.mktemp("spark"),
        configuration=SETTINGS,
    )
    yield started
    started.stop()


@pytest.fixture
def cluster(
    java: dict[str, str], sandbox: Sandbox, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    """A standalone cluster. It runs three JVMs, so prefer `session`."""
    factory = ProcessFactory(sandbox, {})
    yield start_cluster(factory, java, tmp_path_factory.mktemp("cluster"))
    factory.stop()
