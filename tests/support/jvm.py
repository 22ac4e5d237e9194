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
import pathlib, tempfile
from spark.session import make_session

with tempfile.TemporaryDirectory() as directory:
    session = make_session(name="sample", master="local[1]", directory=pathlib.Path(directory))
    session.range(9).repartition(2, "id").groupBy("id").count().write.parquet(f"{directory}/rows")
    session.read.parquet(f"{directory}/rows").orderBy("id").cache().toArrow()
    session.stop()
"""


@cache
def spark_options(*, share_classes: bool) -> str:
    """Return the options for Spark's JVMs. Class data sharing needs an archive, which is built once."""
    if not share_classes:
        return shlex.join(FAST_OPTIONS)
    java = Path(java_environment()["JAVA_HOME"], "bin", "java")
    jars = Path(str(distribution("pyspark").locate_file("pyspark/jars")))
    identity = repr([SAMPLE_JOB, *((path, path.stat().st_mtime) for path in (java, jars))])
    fingerprint = hashlib.sha256(identity.encode()).hexdigest()[:16]
    with cached_template("spark-classes", fingerprint, partial(_archive_classes, java, jars)) as directory:
        return shlex.join([*FAST_OPTIONS, f"-XX:SharedArchiveFile={directory / 'classes.jsa'}"])


def _archive_classes(java: Path, jars: Path, directory: Path) -> None:
    directory.mkdir()
    recording = shlex.join([*FAST_OPTIONS, f"-XX:DumpLoadedClassList={directory / 'classes.txt'}"])
    environment = {**os.environ, "JAVA_HOME": str(java.parents[1]), "SPARK_SUBMIT_OPTS": recording}
    subprocess.run([sys.executable, "-c", SAMPLE_JOB], cwd=ROOT, env=environment, check=True)
    # The JVM ignores the archive unless Spark's launcher builds the same class path.
    class_path = os.pathsep.join(map(str, [*jars.glob("slf4j-api-*.jar"), jars / "*"]))
    files = ("-XX:SharedClassListFile=classes.txt", "-XX:SharedArchiveFile=classes.jsa")
    subprocess.run(
        [java, *FAST_OPTIONS, "-Xshare:dump", *files, "-cp", class_path], cwd=directory, check=True
    )
