"""The settings of a PostgreSQL session that the server depends on. See docs/reference/database.md.

A direct connection sets them, so the defaults of the database and the role do not matter. A pooler shares
its sessions between clients, so a process can only check them there.

`default_transaction_read_only` and `synchronous_commit` are left alone. A managed service uses the first to
stop writes, as during a failover, and the second selects the operator's kind of replication.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

MIN_TIMEOUT_MS = 60_000


@dataclass(frozen=True, slots=True)
class SessionSetting:
    """A setting with its wanted value, as `pg_settings` shows it.

    Attributes:
        tolerates: Whether the server also works with another value.
        is_startup_option: False if PostgreSQL 15 or an ordinary role would be refused for sending it.
    """

    name: str
    value: str
    tolerates: Callable[[str], bool] = lambda _: False
    is_startup_option: bool = True


def _is_long(timeout_ms: str) -> bool:
    return int(timeout_ms) >= MIN_TIMEOUT_MS


def _tolerate_any(_: str) -> bool:
    return True


TRANSACTION_TIMEOUT = SessionSetting("transaction_timeout", "0", _is_long, is_startup_option=False)
TRANSACTION_TIMEOUT_SINCE_VERSION = 170_000


def list_settings(*, lock_timeout_ms: int, idle_timeout_ms: int) -> tuple[SessionSetting, ...]:
    return (
        # A stalled process that holds a lock or an open transaction must not block a takeover.
        SessionSetting("lock_timeout", str(lock_timeout_ms)),
        SessionSetting("idle_in_transaction_session_timeout", str(idle_timeout_ms)),
        # A statement that follows a lock must see what the lock's previous holder has committed.
        SessionSetting("default_transaction_isolation", "read committed"),
        # Triggers enforce the invariants.
        SessionSetting("session_replication_role", "origin", is_startup_option=False),
        # Migrations and vacuum take long. The engine has its own deadlines for the other statements.
        SessionSetting("statement_timeout", "0", _is_long),
        TRANSACTION_TIMEOUT,
        # Threads keep their connections while they are idle. A pooler replaces those that it loses.
        SessionSetting("idle_session_timeout", "0", _tolerate_any),
        # Values are sent and received as text.
        SessionSetting("DateStyle", "ISO", lambda style: style.startswith("ISO,")),
        SessionSetting("IntervalStyle", "postgres"),
        SessionSetting("extra_float_digits", "1", lambda digits: int(digits) > 1),
        SessionSetting("standard_conforming_strings", "on"),
        SessionSetting("array_nulls", "on"),
        # These would change the results of queries.
        SessionSetting("transform_null_equals", "off"),
        SessionSetting("quote_all_identifiers", "off"),
        SessionSetting("gin_fuzzy_search_limit", "0"),
        # These affect only the speed.
        SessionSetting("bytea_output", "hex", _tolerate_any),
        SessionSetting("jit", "off", _tolerate_any),
        SessionSetting("plan_cache_mode", "auto", _tolerate_any),
    )


def format_startup_options(wanted: Iterable[SessionSetting]) -> str:
    """Return the value of libpq's parameter `options`."""
    assignments = [f"{setting.name}={setting.value}" for setting in wanted if setting.is_startup_option]
    return " ".join("-c " + assignment.replace(" ", r"\ ") for assignment in assignments)


def find_unusable(wanted: Iterable[SessionSetting], actual: Mapping[str, str]) -> list[SessionSetting]:
    """Return the settings whose actual value the server cannot work with. An old PostgreSQL lacks some."""
    differing = [setting for setting in wanted if actual.get(setting.name, setting.value) != setting.value]
    return [setting for setting in differing if not setting.tolerates(actual[setting.name])]
