"""The example shop's worker on a bad day."""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from scalable.client import Admin
from tests.support.client import troubled_shop
from tests.support.paths import ROOT
from tests.support.processes import LiveNode
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

HEALTHY = [f"slow-{number}" if number % 5 == 4 else f"fast-{number}" for number in range(120)]
COMMAND = [sys.executable, "-P", troubled_shop.__file__]
CUT_CONNECTIONS = """
    SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()
"""


def configure_shop(node: LiveNode, database_url: str, directory: Path) -> dict[str, str]:
    options = conninfo_to_dict(database_url)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
    (directory / "deployed.py").write_text(f"from shop.settings import *\nDATABASES['default'] = {database}")
    return os.environ | {
        "DJANGO_SETTINGS_MODULE": "deployed",
        "PYTHONPATH": os.pathsep.join(map(str, [directory, ROOT / "examples" / "django_shop", ROOT])),
        "SCALABLE_URL": node.url,
        "SCALABLE_TOKEN": node.admin_token,
    }


@pytest.mark.nightly
@pytest.mark.slow
def test_healthy_jobs_finish_once_among_hangs_failures_and_restarts(
    live_node: LiveNode, empty_database_url: str, tmp_path: Path
) -> None:
    environment = configure_shop(live_node, empty_database_url, tmp_path)
    (journal := tmp_path / "journal").touch()

    def items(event: str) -> list[str]:
        return [line.split()[1] for line in journal.read_text().splitlines() if line.startswith(event)]

    def start_worker(stuck_seconds: int = 0) -> subprocess.Popen[bytes]:
        environment["STUCK_SECONDS"] = str(stuck_seconds)
        process = stack.enter_context(subprocess.Popen(COMMAND, cwd=tmp_path, env=environment))
        stack.callback(process.kill)
        return process

    def supervise() -> bool:
        workers[:] = [each if each.poll() is None else start_worker() for each in workers]
        return admin.get_subscription("orders", "shipping")["msgBacklog"] == 0

    with ExitStack() as stack:
        admin = stack.enter_context(Admin(live_node.url, live_node.admin_token))
        database = stack.enter_context(psycopg.connect(empty_database_url, autocommit=True))
        admin.create_topic("orders")
        subprocess.run([*COMMAND, "hanging", "piano", *HEALTHY], cwd=tmp_path, env=environment, check=True)

        first = start_worker(stuck_seconds=3_600)
        wait_until(lambda: "hanging" in items("start") and "slow-4" in items("start"))
        assert database.execute(CUT_CONNECTIONS).fetchall()
        workers = [start_worker()]
        wait_until(lambda: len(items("done")) >= len(HEALTHY) // 3)
        first.terminate()
        workers.append(start_worker())
        assert first.wait(TIMEOUT_SECONDS) == 0
        wait_until(supervise)

        shipped = [item for (item,) in database.execute("SELECT item FROM shop_order WHERE is_shipped")]
        letters = admin.browse_messages("orders-shipping-DLQ")["messages"]
    assert sorted(shipped) == sorted(items("done")) == sorted(HEALTHY)
    assert items("overlap") == []
    assert sorted(each["properties"]["failure-reason"] for each in letters) == [
        "No carrier takes a piano.",
        f"The handler exceeded its time limit of {troubled_shop.TIME_LIMIT_SECONDS} s",
    ]
