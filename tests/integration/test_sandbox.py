"""The tests leave the settings of a developer's own PostgreSQL server alone."""

import pytest

from tests.support.databases import MigratedSandbox

pytestmark = pytest.mark.core


def test_autovacuum_of_an_external_server_is_not_stopped(
    sandbox: MigratedSandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DATABASE_URL", sandbox.database_url())
    external = MigratedSandbox()

    try:
        with pytest.raises(pytest.skip.Exception, match="DATABASE_URL"), external.stop_autovacuum():
            pass
    finally:
        external.stop()
