"""The `config` commands, with the file of the guide."""

import io
from pathlib import Path

import pytest

from scalable.cli import yaml_files
from scalable.cli.commands import documents
from scalable.cli.exit_codes import DIFFERENT, FAILED, INTERRUPTED, USAGE
from scalable.client import Admin
from tests.support.cli import Command
from tests.support.processes import LiveNode
from tests.system.docs.pages import read_block

pytestmark = pytest.mark.slow

NAMESPACE = "public/default"
TOPIC = f"{NAMESPACE}/order-created.v1"
EXAMPLE = read_block("Write the file", "yaml", "configuration-files").replace("commerce/checkout", NAMESPACE)


def test_file_is_planned_applied_and_exported(
    command: Command, live_node: LiveNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "checkout.yaml"
    plan, apply = ("config", "plan", str(path)), ("config", "apply", str(path))
    path.write_text(EXAMPLE)

    assert command(*apply).status == USAGE
    monkeypatch.setattr(documents, "is_interactive", lambda: True)
    monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
    assert command(*apply).status == INTERRUPTED

    planned = command(*plan)
    assert planned.status == DIFFERENT
    assert "(default) -> 7 days" in planned.out
    assert command(*apply, "--yes", "-o", "json").body["complete"]
    assert command(*plan).status == 0

    exported = command("config", "export", NAMESPACE, "--grants").out
    path.write_text(exported.replace("7 days", "6M"))
    assert command(*plan, "-o", "json").error["fields"]["path"] == ".settings.retention"
    path.write_text(exported + "version: 1\n")
    assert command(*plan).status == USAGE

    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.publish_messages(TOPIC, [{"value": "waiting"}])
        path.write_text(exported.replace("50 GB", "1 B"))
        refused = command(*apply, "--yes")
        assert refused.status == FAILED
        assert "rejects producers" in refused.out
        assert "--allow-disruption" in refused.err

        assert "[applied]" in command(*apply, "--yes", "--allow-disruption").out
        assert command(*plan).status == 0

        assert admin.apply_config(yaml_files.load(exported))["complete"]
        assert command("config", "export", NAMESPACE, "--grants").out == exported
