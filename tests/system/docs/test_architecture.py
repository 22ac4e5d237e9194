"""Check the source paths that the architecture and design documents cite."""

import re

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.core

SOURCE_PATH = re.compile(r"`(\w+/[\w/.]*)`")


def test_cited_paths_exist() -> None:
    pages = [ROOT / "ARCHITECTURE.md", *(ROOT / "docs" / "design").glob("*.md")]
    cited = {path for page in pages for path in SOURCE_PATH.findall(page.read_text())}
    assert cited
    assert {path for path in cited if not (ROOT / path).exists()} == set()
