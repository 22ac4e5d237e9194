"""Create Spark sessions that keep all their local files in one directory."""

import logging
import os
import re
import shutil
import signal
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pyspark
from py4j.protocol import Py4JJavaError
from pyspark.errors import PySparkException
from pyspark.sql import SparkSession

from scalable.locations import is_s3
from scalable.spark.source import ScalableTopicSource
from spark.errors import summarize_error
from spark.master import UnusableMaster, check_master, is_local
from spark.s3 import find_libraries, s3_settings

logger = logging.getLogger("spark.session")

ROOT = Path(__file__).resolve().parent.parent
LOOPBACK = "127.0.0.1"

# For short jobs and micro-batches, the optimizing compiler and a concurrent collector cost more CPU than they
# save. Without that compiler, the JVM shrinks its code cache to 48 MB, which the load reporter would fill.
# With its default metaspace, it collects the whole heap repeatedly while it loads Spark's classes.
_OPTIMIZING_JVM = "-XX:ReservedCodeCacheSize=240m -XX:+UseSerialGC -XX:MetaspaceSize=256m"
_SMALL_JVM = f"-XX:TieredStopAtLevel=1 {_OPTIMIZING_JVM}"
_EXECUTOR_LOGGING = f"-Dlog4j2.configurationFile={(ROOT / 'spark' / 'executor-log4j2.properties').as_uri()}"
_DEFAULTS = {
    "spark.driver.extraJavaOptions": _SMALL_JVM,
    "spark.executor.extraJavaOptions": _SMALL_JVM,
    "spark.executor.defaultJavaOptions": _EXECUTOR_LOGGING,
    "spark.executorEnv.PYTHONPATH": str(ROOT),
    # The jobs add no artifacts. With isolation, each query compiles its code and starts its workers again.
    "spark.sql.artifact.isolation.enabled": "false",
    # The driver has listed the files already. Above this number, Spark would run a task to list each again.
    "spark.sql.sources.parallelPartitionDiscovery.threshold": "1000000",
    # Otherwise, PySpark sends the caller's line to the JVM with each column, and Spark describes every plan.
    "spark.python.sql.dataFrameDebugging.enabled": "false",
    "spark.sql.ui.explainMode": "simple",
    # Spark's web UI has no authentication, and its progress bar would garble the log.
    "spark.ui.enabled": "false",
    "spark.ui.showConsoleProgress": "false",
}
# The history and the reports use UTC days, whatever zone a cluster's other applications prefer.
_FIXED = {"spark.sql.session.timeZone": "UTC"}
_PROPERTY = re.compile(r"([^\s=:]+)\s*[=:]?\s*(.*)")


def make_session(
    *,
    name: str,
    master: str,
    directory: Path,
    storage: str = "",
    defaults: Mapping[str, str] | None = None,
    configuration: Mapping[str, str] | None = None,
) -> SparkSession:
    """Start a Spark session and register the topic data source.

    The operator's spark-defaults.conf overrides `defaults`, and `configuration` overrides both.

    Executors must have this interpreter and source tree at the same paths as the driver. See
    docs/how-to/spark-jobs.md for clusters where they do not.

    Raises UnusableMaster, or OSError if `storage` is on S3 and the libraries for that are unavailable.
    """
    check_master(master)
    _prepare_environment(master)
    temporary = _reset_directory(directory / "temporary" / name)

    all_defaults = {
        **_DEFAULTS,
        # Shuffle files and working copies of the state go here too, so a killed JVM leaves nothing for long.
        "spark.driver.defaultJavaOptions": f"-Djava.io.tmpdir={_quoted(temporary)}",
        **(defaults or {}),
    }
    chosen = {**_FIXED, "spark.master": master, **(configuration or {})}
    settings = choose_settings(all_defaults, chosen, storage=storage)

    builder = SparkSession.builder.appName(name)
    for setting, value in settings.items():
        builder = builder.config(setting, value)

    try:
        with _preserve_sigint_handler(), _unzipped_spark_home(temporary / "home"):
            session = builder.getOrCreate()
        session.dataSource.register(ScalableTopicSource)
    except (PySparkException, Py4JJavaError) as error:
        if is_local(master):
            raise
        reason = summarize_error(error).splitlines()[-1].strip(": .")
        raise UnusableMaster(master, f"the application could not start ({reason})") from error

    logging.getLogger("py4j").setLevel(logging.WARNING)
    return session


def large_job_settings(master: str) -> dict[str, str]:
    """Return the defaults that let the tasks use the optimizing compiler. A cluster's driver only plans."""
    return {f"spark.{'driver' if is_local(master) else 'executor'}.extraJavaOptions": _OPTIMIZING_JVM}


def choose_settings(
    defaults: Mapping[str, str], chosen: Mapping[str, str], *, storage: str
) -> dict[str, str]:
    """Return the settings to start Spark with.

    Any setting that is passed to Spark hides the same one in spark-defaults.conf. The result therefore lacks
    the defaults that the file replaces. Its values, which can be secrets, stay off the JVM's command line.
    """
    from_file = _read_defaults_file()
    for name, value in chosen.items():
        if from_file.get(name, value) != value:
            logger.warning("This job sets %s itself, and ignores the value in spark-defaults.conf", name)

    if is_s3(storage):
        defaults = {**s3_settings(), **defaults}
        if jars := [library.as_uri() for library in find_libraries()]:
            configured_jars = chosen.get("spark.jars", from_file.get("spark.jars"))
            chosen = {**chosen, "spark.jars": ",".join(filter(None, [*jars, configured_jars]))}

    remaining_defaults = {name: value for name, value in defaults.items() if name not in from_file}
    return {**remaining_defaults, **chosen}


def _read_defaults_file() -> dict[str, str]:
    """Read spark-defaults.conf, a Java properties file, from where Spark will look for it."""
    home = os.environ.get("SPARK_HOME")
    directory = os.environ.get("SPARK_CONF_DIR")
    if not directory and home:
        directory = f"{home}/conf"
    if not directory:
        return {}

    path = Path(directory, "spark-defaults.conf")
    if not path.is_file():
        return {}

    lines = [line.strip() for line in path.read_text(errors="replace").splitlines()]
    uncommented = "\n".join(line for line in lines if not line.startswith(("#", "!")))
    properties = map(_PROPERTY.fullmatch, uncommented.replace("\\\n", "").splitlines())
    return {match[1]: re.sub(r"\\(.)", r"\1", match[2]) for match in properties if match}


@contextmanager
def _preserve_sigint_handler() -> Iterator[None]:
    """Restore the SIGINT handler, which PySpark replaces when it creates a context."""
    handler = signal.getsignal(signal.SIGINT)
    try:
        yield
    finally:
        if handler is not None and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGINT, handler)


@contextmanager
def _unzipped_spark_home(home: Path) -> Iterator[None]:
    """Start the JVM with a SPARK_HOME that lacks `pyspark.zip`, unless the operator chose the installation.

    Spark puts that archive first on the path of its Python workers. Python cannot cache bytecode for an
    archive, so each worker would compile PySpark again. That triples the start-up time, and on a busy machine
    the worker misses Spark's 10-second connection deadline. The installed package has cached bytecode.
    """
    is_customized = "SPARK_HOME" in os.environ or os.environ["PYSPARK_PYTHON"] != sys.executable
    if is_customized or os.pathsep in str(home):  # A class path entry cannot contain the separator.
        yield
        return

    home.mkdir()
    for part in ("bin", "jars"):
        (home / part).symlink_to(Path(pyspark.__file__).with_name(part))

    os.environ["SPARK_HOME"] = str(home.absolute())
    try:
        yield
    finally:
        del os.environ["SPARK_HOME"]


def _prepare_environment(master: str) -> None:
    """Set the variables that the JVM and its Python workers read."""
    os.environ.setdefault("PYSPARK_PYTHON", sys.executable)
    python_path = os.environ.get("PYTHONPATH", "")
    if str(ROOT) not in python_path.split(os.pathsep):
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(ROOT), python_path]))
    if is_local(master):  # Spark's ports have no authentication.
        os.environ.setdefault("SPARK_LOCAL_IP", LOOPBACK)


def _quoted(path: Path) -> str:
    """Quote a path for Spark's Java options."""
    escaped = str(path).replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'


def _reset_directory(directory: Path) -> Path:
    """Create an empty directory. Clearing it is safe because only one session per name is active."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True, exist_ok=True)
    return directory
