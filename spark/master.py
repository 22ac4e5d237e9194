"""Check a Spark master URL and prepare a Spark process's environment, without starting a JVM."""

import os
import re
import socket

from scalable.locations import STORAGE_SETTING, check_storage

# Check a Spark master URL without starting a JVM

DEFAULT_MASTER = "local[2]"
CONNECT_TIMEOUT_SECONDS = 5.0

_ADDRESS = r"([\w.-]+|\[[0-9a-fA-F:]+\]):(\d{1,5})"
_STANDALONE = re.compile(rf"spark://{_ADDRESS}(,{_ADDRESS})*")
_OTHER = re.compile(r"local(\[(\*|[1-9]\d*)(\s*,\s*\d+)?\])?|local-cluster\[[\d\s,]+\]|yarn|k8s://.+")


class UnusableMaster(ValueError):
    """The master URL is malformed, or no Spark master accepts applications there."""

    def __init__(self, master: str, problem: str) -> None:
        super().__init__(
            f"Cannot use the Spark master {master!r}: {problem}. Set SPARK_MASTER to the spark://HOST:PORT"
            " of a running master, or unset it to run Spark locally."
        )


def is_local(master: str) -> bool:
    """Return whether the executors run on the driver's machine."""
    return master.startswith("local")


def check_master(master: str) -> None:
    """Raise UnusableMaster if the URL is malformed or none of its standalone masters is reachable.

    Spark itself retries for a minute and then prints several unrelated stack traces.
    """
    if _OTHER.fullmatch(master):
        return
    if not _STANDALONE.fullmatch(master):
        raise UnusableMaster(master, "it is not a master URL")

    problems = []
    for host, port in re.findall(_ADDRESS, master):
        try:
            with socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT_SECONDS):
                return
        except (OSError, UnicodeError) as error:
            problems.append(f"{host}:{port} is unreachable ({error})")
    raise UnusableMaster(master, "; ".join(problems))


def check_master_and_storage(master: str, storage: str) -> None:
    """Raise UnusableMaster or OSError unless a job can start."""
    check_master(master)
    if not is_local(master) and not os.environ.get(STORAGE_SETTING):
        raise OSError(
            f"The executors of {master} need shared storage. Set {STORAGE_SETTING} to s3://BUCKET/PREFIX,"
            " or to a folder that all machines mount at the same path."
        )
    check_storage(storage)


# Environment variables to remove before starting a Spark process, which needs only the public API

WITHHELD = frozenset(
    {
        *("DATABASE_URL", "REDIS_URL"),
        *("PGPASSWORD", "PGPASSFILE", "PGSERVICE", "PGSERVICEFILE"),
        *("PULSAR_URL", "PULSAR_ADMIN_URL", "PULSAR_TOKEN", "PULSAR_TOKEN_FILE"),
        *("PULSAR_TLS_CERT", "PULSAR_TLS_KEY"),
        *("SCALABLE_SECRET_KEY", "SCALABLE_SECRET_KEY_FILE"),
        *("SCALABLE_SECRET_KEY_FALLBACK", "SCALABLE_SECRET_KEY_FALLBACK_FILE"),
        *("SCALABLE_TOKEN_SECRET", "SCALABLE_TOKEN_SECRET_FILE"),
        *("SCALABLE_TOKEN_SECRET_FALLBACK", "SCALABLE_TOKEN_SECRET_FALLBACK_FILE"),
        *("SCALABLE_OIDC_CLIENT_SECRET", "SCALABLE_OIDC_CLIENT_SECRET_FILE"),
    }
)
"""Secrets, and connection settings that may contain passwords."""
