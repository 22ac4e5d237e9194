"""Validate the settings and check external servers before starting any process."""

import os
import runpy
from collections.abc import Mapping
from itertools import cycle
from typing import Any
from urllib.parse import urlsplit

import psycopg
import redis
from environs import EnvError

from launch.processes.process import ROOT, LaunchError
from scalable.domain.errors import ScalableError

HINT = "see docs/reference/settings.md"
REDIS_TIMEOUT_SECONDS = 5
CONNECTION_PARAMETERS = {
    "host": "HOST",
    "port": "PORT",
    "dbname": "NAME",
    "user": "USER",
    "password": "PASSWORD",
}
"""Maps psycopg parameters to Django's keys."""
INVALID_URL_ERRORS = (TypeError, ValueError, AttributeError, LookupError, ArithmeticError)
"""Exceptions that the drivers raise for invalid host names or URL options."""


def load_settings() -> Mapping[str, Any]:
    """Evaluate the settings module. Raise LaunchError for the first invalid setting."""
    try:
        return runpy.run_path(str(ROOT / "scalable" / "settings.py"))
    except (EnvError, ScalableError) as error:
        raise LaunchError(str(error), HINT) from None


def check_database(database: Mapping[str, Any]) -> None:
    """Raise LaunchError if DATABASE_URL is set and connecting fails."""
    if not os.environ.get("DATABASE_URL"):
        return
    parameters = {name: value for name, value in database["OPTIONS"].items() if name != "pool"}
    parameters |= {name: database[key] for name, key in CONNECTION_PARAMETERS.items() if database[key]}
    try:
        psycopg.connect(**parameters).close()
    except (psycopg.Error, OSError, *INVALID_URL_ERRORS) as error:
        hosts, ports = parameters.get("host", "localhost").split(","), parameters.get("port", "").split(",")
        address = ",".join(f"{host}:{port or 5432}" for host, port in zip(hosts, cycle(ports)))
        raise _unreachable("PostgreSQL", address, "DATABASE_URL", error) from None


def check_redis(url: str) -> None:
    """Raise LaunchError if REDIS_URL is set and the server does not respond."""
    if not os.environ.get("REDIS_URL"):
        return
    timeouts = {"socket_connect_timeout": REDIS_TIMEOUT_SECONDS, "socket_timeout": REDIS_TIMEOUT_SECONDS}
    try:
        with redis.Redis.from_url(url, **timeouts) as client:
            client.ping()
    except (redis.RedisError, OSError, *INVALID_URL_ERRORS) as error:
        parsed = urlsplit(url)
        address = f"{parsed.hostname or 'localhost'}:{parsed.port or 6379}"
        raise _unreachable("Redis", address, "REDIS_URL", error) from None


def _unreachable(kind: str, address: str, setting: str, error: Exception) -> LaunchError:
    reason = " ".join(str(error).split())
    return LaunchError(f"cannot connect to {kind} at {address}; check {setting}", reason)
