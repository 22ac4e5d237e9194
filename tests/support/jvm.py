"""Make the tests' JVMs cheap. They are short-lived, so they mostly load and compile classes."""

import hashlib
import os
import shlex
import subprocess
import sys
from functools import cache, partial
from importlib.metadata import distribution
from pathlib import Path

from launch.java import java_environment
from launch.template import cached_template
from tests.support.paths import ROOT

FAST_OPTIONS = (
    "-XX:+IgnoreUnrecognizedVMOptions",
    *("-XX:TieredStopAtLevel=1", "-XX:ReservedCodeCacheSize=240m"),
    *("-XX:+UnlockDiagnosticVMOptions", "-XX:-BytecodeVerificationRemote"),
    *("-XX:+UseSerialGC", "-XX:MetaspaceSize=256m", "-XX:+UseTransparentHugePages"),
    # The JVM would warn on standard output, for example if the system has no huge pages.
    *("-Xlog:disable", "-Xlog:all=error:stderr"),
)
SAMPLE_JOB = """
import pathlib, sys
from spark.session import make_session

session = make_session(name="sample", master="local[1]", directory=pathlib.Path(sys.argv[1]))
session.range(9).repartition(2, "id").groupBy("id").count().write.parquet(f"{sys.argv[1]}/rows")
session.read.parquet(f"{sys.argv[1]}/rows").orderBy("id").cache().toArrow()
session.stop()
"""


@cache
def spark_options(*, share_classes: bool) -> str:
    """Return the options for Spark's JVMs. Class data sharing needs an archive, which is built once."""
    if not share_classes:
        return shlex.join(FAST_OPTIONS)
    java = Path(java_environment()["JAVA_HOME"], "bin", "java")
    jars = Path(str(distribution("pyspark").locate_file("pyspark/jars"))).resolve()
    identity = repr([SAMPLE_JOB, *((path, path.stat().st_mtime) for path in (java, jars))])
    fingerprint = hashlib.sha256(identity.encode()).hexdigest()[:16]
    with cached_template("spark-classes", fingerprint, partial(_archive_classes, java)) as directory:
        return shlex.join([*FAST_OPTIONS, f"-XX:SharedArchiveFile={directory / 'classes.jsa'}"])


def _archive_classes(java: Path, directory: Path) -> None:
    options = shlex.join([*FAST_OPTIONS, f"-XX:ArchiveClassesAtExit={directory / 'classes.jsa'}"])
    environment = {**os.environ, "JAVA_HOME": str(java.parents[1]), "SPARK_SUBMIT_OPTS": options}
    # The JVM writes the archive after Python has exited. Reading their shared output waits for both.
    subprocess.check_output([sys.executable, "-c", SAMPLE_JOB, directory], cwd=ROOT, env=environment)
