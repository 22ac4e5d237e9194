"""The replicator leaves a former primary, on which it would never see a new link."""

from contextlib import closing
from typing import Any

import pytest
from django.db import connection

from scalable.replicator import Replicator


@pytest.mark.django_db(transaction=True)
def test_replicator_without_links_replaces_a_read_only_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scalable.db.backend.deadlines.READ_ONLY_SECONDS", 0)
    monkeypatch.setattr("scalable.replicator.POLL_SECONDS", 0.01)
    replicator = Replicator()
    read_only_values: list[str] = []

    def note_role(*_: Any, **__: Any) -> set[Any]:
        with connection.cursor() as cursor:
            if read_only_values:
                replicator.stop()
            else:
                cursor.execute("SET default_transaction_read_only = on")
            cursor.execute("SHOW transaction_read_only")
            read_only_values.extend(cursor.fetchone())
        return set()

    monkeypatch.setattr("scalable.replicator.links.acquire_leases", note_role)
    with closing(connection):
        replicator.run()

    assert read_only_values[:2] == ["on", "off"]
