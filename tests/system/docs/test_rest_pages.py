"""The audit guide lists every action, and all lists are paginated as the REST reference says."""

import ast
import re
from collections.abc import Iterator

from scalable.api.rest.openapi import openapi_schema
from tests.system.docs.pages import ROOT, names, page, rows

RECORDERS = ("audit.record", "audit_service.record")


def recorded_actions() -> Iterator[str]:
    """Yield a regular expression for the action of each `audit.record` call."""
    for path in sorted((ROOT / "scalable").rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and ast.unparse(node.func) in RECORDERS:
                action = node.args[0]
                parts = action.values if isinstance(action, ast.JoinedStr) else [action]
                assert any(isinstance(part, ast.Constant) for part in parts), f"dynamic action in {path}"
                yield "".join(
                    re.escape(str(part.value)) if isinstance(part, ast.Constant) else "[a-z_]+"
                    for part in parts
                )


def test_audit_actions_are_documented() -> None:
    documented = {name for cell, _ in rows(page("how-to/audit"), "Actions", "Notes") for name in names(cell)}
    matched: set[str] = set()
    for pattern in recorded_actions():
        matches = {name for name in documented if re.fullmatch(pattern, name)}
        assert matches, pattern
        matched |= matches
    assert matched == documented


def test_every_list_with_a_limit_takes_an_offset() -> None:
    for path, methods in openapi_schema()["paths"].items():
        parameters = {item["name"] for item in methods.get("get", {}).get("parameters", [])}
        assert "offset" in parameters or "limit" not in parameters, path
