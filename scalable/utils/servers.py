"""Check PostgreSQL and Valkey before a process starts, so that a mistake in a URL gives one short error."""

import logging
import re
import time
from collections.abc import Callable, Mapping
from itertools import cycle
from typing import Any, TypeVar

import psycopg
import redis
from django.conf import settings
from django.core.management import CommandError
from django.db import OperationalError, connection

from scalable.utils.valkey import ValkeyUrl

logger = logging.getLogger(__name__)

T = TypeVar("T")

WAIT_SECONDS = 30
RETRY_SECONDS = 0.5
VALKEY_TIMEOUT_SECONDS = 5
MAX_REASON_CHARACTERS = 300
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
REFUSAL = re.compile(
    "authentication failed|no password supplied|does not exist|pg_hba.conf|no such database"
    "|certificate verify failed|does not match host name|does not support SSL"
)
"""libpq has no error codes for a failed connection. Any other message may be that of an outage."""


class ServerUnusable(CommandError):
    """A server cannot be used. Unless the error `is_permanent`, the server may only be down."""

    def __init__(self, server: str, address: str, setting: str, reason: object, *, is_permanent: bool):
        line = " ".join(str(reason).split())[:MAX_REASON_CHARACTERS].rstrip(".")
        super().__init__(f"Cannot connect to {server} at {address}: {line}. Check {setting}.")
        self.is_permanent = is_permanent


def check_database(database: Mapping[str, Any]) -> None:
    """Raise ServerUnusable unless an entry of Django's `DATABASES` accepts a connection."""
    parameters = {name: value for name, value in database["OPTIONS"].items() if name != "pool"}
    parameters |= {name: database[key] for name, key in CONNECTION_PARAMETERS.items() if database[key]}

    try:
        psycopg.connect(**parameters).close()
    except (psycopg.Error, OSError, *INVALID_URL_ERRORS) as error:
        # With several hosts, the message has a line for each.
        refusal = next(filter(REFUSAL.search, str(error).splitlines()), None)
        first_line, _, _ = str(error).partition("\n")
        _, _, reason = (refusal or first_line).rpartition(" failed: ")

        is_permanent = bool(refusal) or not isinstance(error, psycopg.OperationalError | OSError)
        raise ServerUnusable(
            "PostgreSQL",
            _format_addresses(parameters),
            "DATABASE_URL",
            reason.removeprefix("FATAL:"),
            is_permanent=is_permanent,
        ) from None


def _format_addresses(parameters: Mapping[str, Any]) -> str:
    hosts = parameters.get("host", "localhost").split(",")
    ports = parameters.get("port", "").split(",")
    return ",".join(f"{host}:{port or 5432}" for host, port in zip(hosts, cycle(ports)))


def check_valkey(url: str) -> None:
    """Raise ServerUnusable unless the primary answers a ping."""
    valkey = ValkeyUrl.parse(url)
    try:
        if valkey.service:
            _check_sentinels(valkey)
        with valkey.connect(timeout_seconds=VALKEY_TIMEOUT_SECONDS, retries=0) as client:
            client.ping()
    except (redis.RedisError, OSError, *INVALID_URL_ERRORS) as error:
        is_outage = isinstance(error, redis.ConnectionError | redis.TimeoutError | OSError)
        is_permanent = not is_outage or isinstance(error, redis.AuthenticationError)
        raise ServerUnusable(
            "Valkey", valkey.location, "REDIS_URL", error, is_permanent=is_permanent
        ) from None


def _check_sentinels(valkey: ValkeyUrl) -> None:
    """Find the mistakes that redis-py would report as a missing primary."""
    failure: Exception = redis.ConnectionError()
    with valkey.connect_to_sentinels() as manager:
        for sentinel in manager.sentinels:
            try:
                if valkey.service in sentinel.sentinel_masters():
                    return
                failure = LookupError(f"The sentinels monitor no primary named {valkey.service}")
            except redis.AuthenticationError:
                raise redis.AuthenticationError("A sentinel rejected the option sentinel_password") from None
            except (redis.ConnectionError, redis.TimeoutError) as error:
                failure = error
    raise failure


def await_servers(*, needs_valkey: bool) -> None:
    """Wait for the servers of a starting process. A process that only sends notifications needs no Valkey.

    Raises:
        ServerUnusable: A server rejects its URL, or a necessary one stays down for `WAIT_SECONDS`.
    """
    retry_during_outage(lambda: check_database(settings.DATABASES["default"]))
    if needs_valkey:
        retry_during_outage(lambda: check_valkey(settings.SCALABLE_REDIS_URL))
        return

    try:
        check_valkey(settings.SCALABLE_REDIS_URL)
    except ServerUnusable as error:
        if error.is_permanent:
            raise
        logger.warning("%s Starting without it", error)


def retry_during_outage(step: Callable[[], T]) -> T:
    """Run a step of a process's start. While a server is down, repeat it for up to `WAIT_SECONDS`."""
    deadline = time.monotonic() + WAIT_SECONDS
    is_logged = False

    while True:
        try:
            return step()
        except (ServerUnusable, OperationalError) as error:
            is_permanent = isinstance(error, ServerUnusable) and error.is_permanent
            if is_permanent or time.monotonic() > deadline:
                raise

            connection.close()
            if not is_logged:
                logger.warning("%s Waiting up to %d s", error, WAIT_SECONDS)
                is_logged = True
        time.sleep(RETRY_SECONDS)
