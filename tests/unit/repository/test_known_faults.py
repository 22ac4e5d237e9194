"""Check that the tests named in the list of known faults exist."""

import ast
import re
from functools import cache

import pytest

from tests.support.paths import ROOT

DOCUMENT = ROOT / "docs" / "development/known-faults.md"
ROW = re.compile(r"^\| (?P<id>B\d+) \| [^|]+ \| (?P<tests>[^|]*) \|$", re.MULTILINE)
ROWS = {row["id"]: re.findall(r"`([^`]+)`", row["tests"]) for row in ROW.finditer(DOCUMENT.read_text())}


@cache
def list_tests(file: str) -> set[str]:
    """Return the test names in a file, with methods as `Class::test`."""
    path = ROOT / file
    return _tests(ast.parse(path.read_text()).body) if path.is_file() else set()


def _tests(body: list[ast.stmt], prefix: str = "") -> set[str]:
    found = set()
    for node in body:
        if isinstance(node, ast.ClassDef):
            found |= _tests(node.body, f"{prefix}{node.name}::")
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_"):
            found.add(f"{prefix}{node.name}")
    return found


@pytest.mark.parametrize("fault", ROWS)
def test_fault_names_existing_tests(fault: str) -> None:
    assert ROWS[fault]
    for test in ROWS[fault]:
        file, _, name = test.partition("::")
        assert name in list_tests(file), test


def test_every_table_row_is_parsed() -> None:
    lines = [line for line in DOCUMENT.read_text().splitlines() if line.startswith("| B")]
    assert len(lines) == len(ROWS)
