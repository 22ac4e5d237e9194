"""Give Spark access to S3. `python -m spark.s3 DIRECTORY` copies the libraries there, as for an image."""

import logging
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pyspark

from scalable.locations import s3_endpoint, s3_region

logger = logging.getLogger("spark.s3")

AWS_SDK_VERSION = "2.35.4"
"""The version that Spark's Hadoop was built with."""
DOWNLOAD_TIMEOUT_SECONDS = 600
_CREDENTIAL_PROVIDERS = (
    "org.apache.hadoop.fs.s3a.TemporaryAWSCredentialsProvider",
    "org.apache.hadoop.fs.s3a.SimpleAWSCredentialsProvider",
    "software.amazon.awssdk.auth.credentials.DefaultCredentialsProvider",  # Profiles and roles
)


def s3_settings() -> dict[str, str]:
    """Return the Spark settings for `s3a://` locations.

    Settings appear on the JVM's command line, so they hold no credentials. Spark reads those and the
    endpoint from the driver's environment, and sends them to the executors with the tasks.
    """
    return {
        "spark.hadoop.fs.s3a.aws.credentials.provider": ",".join(_CREDENTIAL_PROVIDERS),
        "spark.hadoop.fs.s3a.endpoint.region": s3_region(),
        "spark.hadoop.fs.s3a.path.style.access": "true" if s3_endpoint() else "false",
        # The files are small, so neither prefetching nor a buffer on disk pays off.
        "spark.hadoop.fs.s3a.input.stream.type": "classic",
        "spark.hadoop.fs.s3a.fast.upload.buffer": "array",
        "spark.hadoop.fs.s3a.multipart.size": "8M",
        # On SeaweedFS, a write cannot start where a killed job left an unfinished upload.
        "spark.hadoop.fs.s3a.directory.operations.purge.uploads": "true",
    }


def find_libraries() -> list[Path]:
    """Return the libraries that Spark's installation lacks. The first call downloads them."""
    jars = Path(os.environ.get("SPARK_HOME") or Path(pyspark.__file__).parent) / "jars"
    if any(jars.glob("hadoop-aws-*.jar")):
        return []

    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").resolve() / "scalable-topics"
    libraries = cache / f"spark-s3-{pyspark.__version__}-{AWS_SDK_VERSION}"
    if not libraries.exists():
        logger.info("Downloading Hadoop's S3 libraries from Maven Central to %s", libraries)
        try:
            _download(jars, libraries)
        except (OSError, subprocess.TimeoutExpired) as error:
            if not libraries.exists():  # Another process may have finished first.
                raise OSError(
                    f"Cannot download Hadoop's S3 libraries: {error}. Run `python -m spark.s3 DIRECTORY`"
                    f" on a machine that reaches Maven Central, and copy the files to {jars}."
                ) from None

    return sorted(libraries.glob("*.jar"))


def _download(jars: Path, libraries: Path) -> None:
    """Run Spark's own Ivy once. With `spark.jars.packages`, it would run and log at every start."""
    java_home = os.environ.get("JAVA_HOME")
    java = Path(java_home, "bin", "java") if java_home else "java"
    hadoop_version = next(jars.glob("hadoop-client-api-*.jar")).stem.removeprefix("hadoop-client-api-")
    versions = {"hadoop": hadoop_version, "spark": pyspark.__version__, "aws": AWS_SDK_VERSION}

    libraries.parent.mkdir(parents=True, exist_ok=True)
    # The rename keeps an interrupted download out of the cache.
    with tempfile.TemporaryDirectory(dir=libraries.parent) as work:
        argv = [
            *(str(java), "-XX:TieredStopAtLevel=1", f"-Divy.home={work}"),
            *(f"-D{name}.version={version}" for name, version in versions.items()),
            *("-jar", str(next(jars.glob("ivy-*.jar"))), "-warn"),
            *("-ivy", str(Path(__file__).with_name("s3-ivy.xml"))),
            *("-retrieve", "lib/[artifact]-[revision].[ext]"),
        ]
        ivy = subprocess.run(
            argv, cwd=work, capture_output=True, text=True, timeout=DOWNLOAD_TIMEOUT_SECONDS, check=False
        )
        if ivy.returncode != 0:
            raise OSError(" ".join((ivy.stdout + ivy.stderr).split())[-500:] or "Ivy could not resolve them")
        Path(work, "lib").rename(libraries)


if __name__ == "__main__":
    target = Path(sys.argv[1])
    target.mkdir(parents=True, exist_ok=True)
    for library in find_libraries():
        shutil.copy(library, target)
