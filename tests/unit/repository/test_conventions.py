"""Repository-wide rules that the linters cannot check."""

import re

from tests.support.paths import ROOT


def test_only_known_modules_ask_whether_a_topic_is_attached() -> None:
    """Ask for a capability or use a backend instead. See docs/design/pulsar.md#attached-clusters."""
    known_calls = {
        "scalable/api/middleware/page_permissions.py": 1,
        "scalable/api/rest/migration.py": 1,
        "scalable/cli/commands/produce.py": 1,
        "scalable/cli/commands/subscriptions.py": 1,
        "scalable/cli/commands/topics.py": 1,
        "scalable/domain/configuration/pulsar_policies.py": 1,
        "scalable/domain/reports/daily.py": 1,
        "scalable/services/autoscale/snapshot.py": 1,
        "scalable/services/diagnosis/findings.py": 1,
        "scalable/services/diagnosis/lag.py": 1,
        "scalable/services/limits.py": 1,
        "scalable/services/topics/watch.py": 1,
    }
    call = re.compile(r"(?<!def )(?<!self\.)(?<!viewer\.)\bis_attached\(")

    calls = {}
    for package in ("scalable", "spark", "tasks", "webui"):
        for path in (ROOT / package).rglob("*.py"):
            name = path.relative_to(ROOT)
            is_exempt = not {"attached", "backends", "capabilities"}.isdisjoint(name.with_suffix("").parts)
            if not is_exempt and (count := len(call.findall(path.read_text()))):
                calls[name.as_posix()] = count
    assert calls == known_calls
    assert sum(calls.values()) <= 12, "Replace a call before you add one."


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


def test_no_instruction_installs_the_project_by_name() -> None:
    """The project is not on PyPI, so anyone could publish a package with its name there."""
    by_name = re.compile(r"(?<!/)scalable-topics(-server)?\[|(pipx?|tool) install ['\"]?scalable-topics")
    folders = ("docs", "examples", "launch", "scalable", "webui")
    paths = [ROOT / "README.md", *(path for folder in folders for path in (ROOT / folder).rglob("*"))]
    texts = [path for path in paths if path.suffix in (".md", ".py", ".js", ".html") and path.is_file()]
    assert [path for path in texts if by_name.search(path.read_text())] == []
