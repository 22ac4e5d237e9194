"""The house keeps its own rules."""

import subprocess
from collections.abc import Iterable

import pytest

from scalable.api.core.errors import ERROR_RESPONSES
from scalable.domain.errors import BY_CODE
from tests.support.paths import ROOT
from tests.unit.repository import rules
from tests.unit.repository.sources import Source, documents, paths, python_files


def clean(complaints: Iterable[str]) -> None:
    """Fail with one complaint a line."""
    found = list(complaints)
    assert not found, "\n" + "\n".join(found)


@pytest.fixture(scope="module")
def python() -> list[Source]:
    return python_files()


def test_clients_bound_their_waits_in_clean_ups_too(python: list[Source]) -> None:
    """See `time_limit`: `asyncio.timeout` does not before Python 3.11.3."""
    clean(
        f"{source.path}: asyncio.timeout in place of time_limit"
        for source in python
        if source.path.startswith(("scalable/client/", "scalable/cli/")) and "asyncio.timeout(" in source.text
        if not source.path.endswith("/_utils.py")
    )


def test_no_link_is_kept() -> None:
    """A link to somewhere else is broken in every clone; a checkout replaces what stands in its place."""
    listed = subprocess.run(
        ["git", "-C", str(ROOT), "ls-files", "--stage"], capture_output=True, text=True, check=False
    )
    clean(line for line in listed.stdout.splitlines() if line.startswith("120000"))


def test_every_error_has_a_row_and_every_row_an_error() -> None:
    assert set(ERROR_RESPONSES) == set(BY_CODE)


def test_every_link_of_a_document_leads_somewhere() -> None:
    existing = [path.relative_to(ROOT).as_posix() for path in paths()]
    clean(c for source in documents() for c in rules.broken_links(source, existing=existing))
