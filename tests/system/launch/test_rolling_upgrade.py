"""An upgrade to the next version, with a migration, while applications run."""

import json
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from launch.ports import free_port
from launch.processes.process import ROOT
from launch.services import web_spec, worker_spec
from scalable.client import Admin
from scalable.domain.versions import VERSION
from scalable.metadata.versions import find_last_migration, hash_schema
from tests.support.databases import MigratedSandbox
from tests.support.upgrades import Applications, run_command, with_code
from tools.sandbox import ProcessFactory, Sandbox, token

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.fresh_servers, pytest.mark.timeout(600)]

NEXT_VERSION = "99.0.0"
TOPIC = "public/default/upgraded"
WIDENED_TABLES = ("scalable_node", "scalable_segment", "scalable_subscription", "scalable_topic")
MIGRATION = """\
from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("scalable", "{previous}")]
    operations = [migrations.RunSQL("ALTER TABLE {table} ADD COLUMN added integer")]
"""


@pytest.fixture
def environment(sandbox: MigratedSandbox) -> Iterator[dict[str, str]]:
    """A separate database, because the test changes its schema."""
    name = f"upgrade_{uuid4().hex}"
    yield {**sandbox.environment(), "DATABASE_URL": sandbox.create_database(name)}
    sandbox.drop_database(name)


@pytest.fixture
def servers(sandbox: Sandbox, environment: dict[str, str]) -> Iterator[ProcessFactory]:
    factory = ProcessFactory(sandbox, environment)
    yield factory
    factory.stop()
    for process in factory.processes:
        sys.stdout.write(f"\n{process.log.path.name}:\n{process.log.tail(60)}\n")


@pytest.fixture
def release(tmp_path: Path) -> Path:
    """A copy of the code, recorded as a release."""
    package = shutil.copytree(ROOT / "scalable", tmp_path / "release/scalable")
    record = {"version": VERSION, "checksum": hash_schema()}
    (package / "migrations/last_release.json").write_text(json.dumps(record))
    return package.parent


@pytest.fixture
def next_release(tmp_path: Path) -> Path:
    """A copy of the code with a new version, new SQL functions, and new columns in busy tables."""
    package = shutil.copytree(ROOT / "scalable", tmp_path / "scalable")
    versions = package / "domain/versions.py"
    versions.write_text(
        versions.read_text().replace(f'\nVERSION = "{VERSION}"', f'\nVERSION = "{NEXT_VERSION}"')
    )
    previous = find_last_migration()
    for table in WIDENED_TABLES:
        migration = MIGRATION.format(previous=previous, table=table)
        previous = f"9999_{table}"
        (package / f"migrations/{previous}.py").write_text(migration)
    with (package / "storage/postgres/sql/append.sql").open("a") as sql:
        sql.write("CREATE FUNCTION added() RETURNS integer RETURN 1;\n")
    return tmp_path


def test_applications_notice_no_upgrade(
    environment: dict[str, str], servers: ProcessFactory, release: Path, next_release: Path, tmp_path: Path
) -> None:
    specs = [web_spec(port=free_port(), environment=environment) for _ in range(2)]
    urls = [spec.environment["SCALABLE_NODE_URL"] for spec in specs]
    specs.append(worker_spec(environment=environment, name="upgraded"))
    old_processes = [servers.run(with_code(spec, release)) for spec in specs]

    with Admin(urls, token("admin")) as admin:
        admin.create_topic(TOPIC, initial_segments=4)
        applications = Applications(
            servers, name="shop", urls=urls, topic=TOPIC, sdk=ROOT, directory=tmp_path
        )
        applications.wait_for_progress()

        status, output = run_command("serve", directory=next_release, environment=environment)
        assert (status, "Run `scalable-topics-server migrate` first" in output) == (1, True), output
        status, output = run_command("migrate", directory=next_release, environment=environment)
        assert (status, "Applying scalable.9999_" in output) == (0, True), output

        for segment_id, (spec, old_process) in enumerate(zip(specs, old_processes, strict=True)):
            applications.wait_for_progress()
            admin.split(TOPIC, segment_id)
            old_process.stop()
            servers.run(with_code(spec, next_release))

        applications.wait_for_progress()
        applications.stop_producers()
        applications.finish()

        assert [node["version"].partition("+")[0] for node in admin.list_nodes()] == [NEXT_VERSION] * 2
        assert admin.get_health()["restarts"] == []


def test_changed_clone_cannot_migrate_beside_a_node_of_the_same_version(
    environment: dict[str, str], servers: ProcessFactory, next_release: Path
) -> None:
    shutil.copy(ROOT / "scalable/domain/versions.py", next_release / "scalable/domain")
    node = servers.node()
    status, output = run_command("migrate", directory=next_release, environment=environment)
    assert (status, node.url in output, "Applying" in output) == (1, True, False), output
    node.process.stop()
    status, output = run_command("migrate", directory=next_release, environment=environment)
    assert (status, "Applying scalable.9999_" in output) == (0, True), output
