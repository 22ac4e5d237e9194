"""Repository-wide rules that the linters cannot check."""

import re

from tests.support.paths import ROOT


def test_clients_do_not_call_asyncio_timeout_directly() -> None:
    """Before Python 3.11.3, it raises CancelledError in a task that is being cancelled."""
    sources = [path for package in ("client", "cli") for path in (ROOT / "scalable" / package).rglob("*.py")]
    assert [path.name for path in sources if "asyncio.timeout(" in path.read_text()] == ["_utils.py"]


def test_links_in_top_level_documents_resolve() -> None:
    """MkDocs checks the links inside `docs/`."""
    broken = [
        f"{page.name}: {target}"
        for page in (*ROOT.glob("*.md"), *ROOT.glob(".github/*.md"))
        for target in re.findall(r"\]\((?![a-z]+:)([^)#\s]+)", page.read_text())
        if not (page.parent / target).exists()
    ]
    assert broken == []


def test_documents_cited_in_source_code_exist() -> None:
    broken = [
        f"{path.relative_to(ROOT)}: {target}"
        for package in ("scalable", "spark", "tasks", "launch", "tools", "webui")
        for path in (ROOT / package).rglob("*.py")
        for target in re.findall(r"(?<![\w/])docs/[\w/-]+\.md", path.read_text())
        if not (ROOT / target).exists()
    ]
    assert broken == []
