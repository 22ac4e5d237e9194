"""Run the curl equivalents of the pulsar-admin commands in the documentation."""

import re
import shutil
import subprocess

import pytest

from launch.processes.process import ManagedProcess
from tests.support.paths import ROOT
from tests.support.processes import LiveNode

PAGE = ROOT / "docs" / "reference/pulsar-compatibility.md"
HEADING = "## Equivalent commands"
EXAMPLE = re.compile(r"^\| (?P<title>.+?) \| `(?P<curl>curl .+)` \| (?P<status>\d{3}) \|$", re.MULTILINE)
COMMANDS = (
    *("create", "list", "get-metadata", "stats", "segment-stats", "delete", "migrate", "seek"),
    *("clear-backlog", "split-segment", "merge-segments"),
)


def examples() -> list[tuple[str, str, str]]:
    """Return the title, command and expected status of each table row."""
    section = PAGE.read_text().split(HEADING)[1].split("\n## ")[0]
    found = [(match["title"], match["curl"], match["status"]) for match in EXAMPLE.finditer(section)]
    assert len(found) == section.count("curl -")
    return found


def test_every_pulsar_admin_command_has_an_example() -> None:
    titles = [title for title, _, _ in examples()]
    for command in COMMANDS:
        assert any(f"scalable-topics {command} " in title for title in titles), command


@pytest.mark.nightly
@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
def test_examples_return_documented_status(
    live_node: LiveNode, celery_worker_process: ManagedProcess
) -> None:
    environment = {
        "PATH": "/usr/bin:/bin:/usr/local/bin",
        "ADMIN": f"{live_node.url}/admin/v2",
        "AUTH": f"Authorization: Bearer {live_node.admin_token}",
    }
    for title, curl, status in examples():
        command = curl.replace("curl ", "curl -sS --noproxy '*' -w '\\n%{http_code}' ", 1)
        result = subprocess.run(
            ["bash", "-c", command], env=environment, capture_output=True, text=True, timeout=120, check=False
        )
        body, _, actual = result.stdout.rpartition("\n")
        assert actual == status, (title, body, result.stderr)
