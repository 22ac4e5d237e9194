"""Shared fixtures: real servers, product processes and the test database."""

import faulthandler
import fcntl
import gc
import os
import signal
import sys
from collections.abc import Generator, Iterator
from pathlib import Path

import django
import hypothesis
import pytest
from django.conf import settings
from django.db import connection, transaction
from django.db.backends.utils import CursorWrapper
from django.test import TransactionTestCase
from pytest_django import DjangoDbBlocker
from pytest_timeout import Settings as TimeoutSettings
from xdist.remote import Producer

from launch.processes.process import ManagedProcess
from launch.subjects import SUBJECTS
from tests.support import migrations, tiers
from tests.support.chromium import NO_CHROMIUM
from tests.support.databases import insert_seeded_rows
from tests.support.passwords import use_fast_hashing
from tests.support.process_state import ProcessSnapshot
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.pulsar import PulsarCluster, start_cluster
from tests.support.scheduling import LongestFirstScheduling, is_shuffled, sort_longest_first
from tests.support.warm_processes import WarmSandbox

SANDBOX = pytest.StashKey[WarmSandbox]()
SNAPSHOT = pytest.StashKey[ProcessSnapshot]()
FAILED = pytest.StashKey[bool]()
UNCAPTURED_STDERR = pytest.StashKey[int]()
SMALL_TABLE_BYTES = 256 * 1024
TABLE_SIZES = "SELECT name, pg_relation_size(name::regclass) FROM unnest(%s::text[]) AS name"
IDLE_TIMEOUT_SETTING, IDLE_TIMEOUT_MS = "SCALABLE_IDLE_TRANSACTION_TIMEOUT_MS", "300000"

# A property must not fail because the machine is busy.
hypothesis.settings.register_profile(
    "random", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow], derandomize=False
)
# By default, every run tries the same examples. Set HYPOTHESIS_PROFILE=random to search for new failures.
hypothesis.settings.register_profile(
    "product", hypothesis.settings.get_profile("random"), derandomize=True, database=None
)
hypothesis.settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "product"))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--subject", choices=list(SUBJECTS), help="run only the tests of this subject")


def pytest_configure(config: pytest.Config) -> None:
    """Set the environment variables and load Django's settings before pytest-django does."""
    if settings.configured:
        raise pytest.UsageError("Unset DJANGO_SETTINGS_MODULE. The tests configure Django themselves.")
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        # A background job ignores SIGINT and its children inherit that, but some tests send SIGINT.
        signal.signal(signal.SIGINT, signal.default_int_handler)
    config.stash[UNCAPTURED_STDERR] = os.dup(2)
    config.pluginmanager.register(migrations)
    config.pluginmanager.register(tiers)
    sandbox = WarmSandbox()
    environment = sandbox.environment()
    if config.getoption("numprocesses", None) and not hasattr(config, "workerinput"):
        # The xdist workers inherit this environment. They would mistake these URLs for external servers.
        sandbox.stop()
        environment = {}
    else:
        config.stash[SANDBOX] = sandbox
    # On a busy machine, a test can be idle inside its transaction for a long time.
    temporary = {"DJANGO_SETTINGS_MODULE": "scalable.settings", IDLE_TIMEOUT_SETTING: IDLE_TIMEOUT_MS}
    os.environ.update(environment, **temporary)
    django.setup()
    use_fast_hashing()
    # Otherwise every test client scans all static files, which takes 50 ms.
    settings.WHITENOISE_AUTOREFRESH = True
    # Child processes must not inherit these variables. An xdist worker would load the settings too early, and
    # nodes must keep their default timeout.
    for name in temporary:
        del os.environ[name]


def pytest_unconfigure(config: pytest.Config) -> None:
    if SANDBOX in config.stash:
        config.stash[SANDBOX].stop()
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    skipped = reporter.stats.get("skipped", []) if reporter and not hasattr(config, "workerinput") else []
    if reporter and (count := sum(NO_CHROMIUM in str(report.longrepr) for report in skipped)):
        reporter.write_line(f"The console was not tested. Skipped browser tests: {count}.", yellow=True)
        reporter.write_line(NO_CHROMIUM, yellow=True)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from the modules and test items, which live as long as the process."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Let one worker compile a module, and the others load its bytecode."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as source:
        fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(wrapper=True, specname="pytest_collection_modifyitems")
def pytest_take_turns_after_collection() -> Generator[None]:
    """In this hook, Hypothesis parses all our modules for constants. Let one worker fill its cache."""
    with Path(__file__).open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Replace Django's flush after each transactional test with the faster `reset_database`."""
    TransactionTestCase._fixture_teardown = lambda _: None  # type: ignore[attr-defined]
    for item in items:
        names: list[str] = getattr(item, "fixturenames", [])
        marker = item.get_closest_marker("django_db")
        transactional = marker is not None and marker.kwargs.get("transaction")
        if (transactional or "transactional_db" in names) and "reset_database" not in names:
            names.insert(0, "reset_database")  # set up first, so torn down last
    if not is_shuffled(config):
        sort_longest_first(items)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> LongestFirstScheduling | None:
    if config.getoption("dist") != "loadfile":
        return None
    config.option.loadscopereorder = False
    return LongestFirstScheduling(config, log)


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: TimeoutSettings) -> None:
    """A frozen interpreter never handles the timeout's signal. Print its stacks and end it."""
    stderr = item.config.stash[UNCAPTURED_STDERR]
    faulthandler.dump_traceback_later(2 * settings.timeout, file=stderr, exit=True)


@pytest.hookimpl(tryfirst=True)
def pytest_timeout_cancel_timer() -> None:
    faulthandler.cancel_dump_traceback_later()


def pytest_collection_finish(session: pytest.Session) -> None:
    """Take the snapshot before any fixture runs, or it would contain the fixture's connections."""
    if session.items and not session.config.option.collectonly:
        session.config.stash[SNAPSHOT] = ProcessSnapshot()


@pytest.fixture(autouse=True)
def forget_earlier_tests(pytestconfig: pytest.Config) -> None:
    """Reset what the product keeps in this process and in Valkey. `reset_database` resets PostgreSQL."""
    pytestconfig.stash[SNAPSHOT].restore()

    sandbox = pytestconfig.stash[SANDBOX]
    if sandbox.is_started:
        sandbox.clear_redis()


@pytest.fixture
def issuers(settings: object, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make this process trust the external tokens of `tests/support/issuers.py`."""
    from tests.support.issuers import trust  # needs Django to be set up

    trust(settings, monkeypatch)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    item.stash[FAILED] = item.stash.get(FAILED, False) or report.failed
    return report


@pytest.fixture(scope="session")
def sandbox(pytestconfig: pytest.Config) -> WarmSandbox:
    """The running PostgreSQL and Valkey servers of this pytest process."""
    running = pytestconfig.stash[SANDBOX]
    running.start()
    return running


@pytest.fixture(scope="session")
def pulsar_cluster(sandbox: WarmSandbox) -> PulsarCluster:
    """The Apache Pulsar broker of this run."""
    return start_cluster(sandbox)


@pytest.fixture
def pulsar_namespace(pulsar_cluster: PulsarCluster) -> str:
    """A new namespace in Pulsar, as `tenant/namespace`."""
    return pulsar_cluster.create_namespace()


@pytest.fixture(scope="session")
def django_db_modify_db_settings(
    django_db_modify_db_settings_parallel_suffix: None, sandbox: WarmSandbox
) -> None:
    """Start the servers before pytest-django creates the test database, and give it the template."""
    connection.settings_dict["TEST"]["TEMPLATE"] = sandbox.template


@pytest.fixture(scope="session")
def django_db_setup(django_db_setup: None, django_db_blocker: DjangoDbBlocker) -> Iterator[None]:
    """Terminate leftover connections so that the test database can be dropped."""
    yield
    with django_db_blocker.unblock(), connection.cursor() as cursor:
        cursor.execute(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity"
            " WHERE datname = current_database() AND pid <> pg_backend_pid()"
        )


@pytest.fixture(scope="session")
def tables(django_db_setup: None, django_db_blocker: DjangoDbBlocker) -> tuple[str, ...]:
    """Copy every freshly migrated table, including those without a model. Return their names."""
    with django_db_blocker.unblock(), connection.cursor() as cursor:
        cursor.execute("SELECT tablename FROM pg_tables WHERE schemaname = current_schema()")
        names = tuple(sorted({name for (name,) in cursor.fetchall()} - {"django_migrations"}))
        # Clean-up must be able to delete audit events. The test of this trigger enables it again.
        cursor.execute("ALTER TABLE scalable_auditevent DISABLE TRIGGER audit_no_truncate")
        cursor.execute("CREATE SCHEMA pristine")
        for name in names:
            cursor.execute(f"CREATE TABLE pristine.{name} AS TABLE {name}")
    connection.close()
    return names


@pytest.fixture
def reset_database(tables: tuple[str, ...], django_db_blocker: DjangoDbBlocker) -> Iterator[None]:
    """Restore the freshly migrated state after the test."""
    yield
    with django_db_blocker.unblock(), transaction.atomic(), connection.cursor() as cursor:
        _restore_tables(cursor, tables)


def _restore_tables(cursor: CursorWrapper, tables: tuple[str, ...]) -> None:
    """Empty the used tables and insert the seeded rows again.

    Deleting from a few small tables takes 4 ms, while truncating all tables takes 75 ms.
    """
    # Wait for the transactions of killed processes to end.
    cursor.execute(f"LOCK TABLE {', '.join(tables)} IN EXCLUSIVE MODE")
    cursor.execute(TABLE_SIZES, [list(tables)])
    sizes = cursor.fetchall()
    small_bytes = _disable_triggers(cursor)
    if large := [name for name, size in sizes if size > small_bytes]:
        cursor.execute(f"TRUNCATE {', '.join(large)} CASCADE")
    if small := [name for name, size in sizes if 0 < size <= small_bytes]:
        cursor.execute(";".join(f"DELETE FROM {name}" for name in small))
    insert_seeded_rows(cursor, tables)


def _disable_triggers(cursor: CursorWrapper) -> int:
    """Disable triggers. Return the largest table size to use DELETE for, or 0 without the privilege."""
    cursor.execute("SELECT current_setting('is_superuser')::boolean")
    if cursor.fetchone() != (True,):
        return 0
    cursor.execute("SET LOCAL session_replication_role = replica")
    return SMALL_TABLE_BYTES


@pytest.fixture
def without_autovacuum(sandbox: WarmSandbox) -> Iterator[None]:
    """Stop autovacuum, which changes the plans and the work of queries at arbitrary times."""
    with sandbox.stop_autovacuum():
        yield


@pytest.fixture
def redis_url(sandbox: WarmSandbox) -> str:
    """The URL of Valkey, which is empty at the start of each test."""
    return sandbox.environment()["REDIS_URL"]


@pytest.fixture
def service_environment(transactional_db: None, redis_url: str, sandbox: WarmSandbox) -> dict[str, str]:
    """Environment variables that point a child process at the test database."""
    return {**sandbox.environment(), "DATABASE_URL": sandbox.database_url(connection.settings_dict["NAME"])}


@pytest.fixture
def process_factory(
    request: pytest.FixtureRequest, sandbox: WarmSandbox, service_environment: dict[str, str]
) -> Iterator[ProcessFactory]:
    """Stop the test's processes at its end, and print their logs if it has failed."""
    factory = ProcessFactory(sandbox, service_environment)
    yield factory
    factory.stop()
    if request.node.stash.get(FAILED, False):
        for process in factory.processes:
            sys.stdout.write(f"\n{process.log.path.name}:\n{process.log.tail(60)}\n")


@pytest.fixture
def processes(process_factory: ProcessFactory) -> ProcessFactory:
    """A factory for nodes and workers, for example `processes.node(SCALABLE_PUBSUB_ENABLED="false")`.

    Unlike `live_node`, this fixture makes a test `slow`.
    """
    return process_factory


@pytest.fixture
def live_node(process_factory: ProcessFactory) -> LiveNode:
    """A new uvicorn node that serves the test database."""
    return process_factory.node()


@pytest.fixture
def celery_worker_process(process_factory: ProcessFactory) -> ManagedProcess:
    """A new Celery worker on the test database, in its own process group."""
    return process_factory.worker()
