"""The `config` commands, with the file of the guide."""

import io
import shlex
from pathlib import Path

import pytest

from scalable.cli import yaml_files
from scalable.cli.commands import documents
from scalable.cli.exit_codes import DIFFERENT, FAILED, INTERRUPTED, NO_ACCESS, USAGE
from scalable.client import Admin
from scalable.domain.errors import Forbidden
from tests.support.cli import Command, Result
from tests.support.processes import LiveNode
from tests.system.docs.pages import page, read_block, section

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


@pytest.mark.nightly
def test_recipe_for_ci(
    command: Command, live_node: LiveNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    guide = section(page("how-to/configuration-files"), "Use it in CI").replace(
        "commerce/checkout", NAMESPACE
    )
    *setup, review, deploy, nightly = [
        line for line in guide.splitlines() if line.startswith("scalable-topics ")
    ]
    monkeypatch.chdir(tmp_path)
    path = Path("checkout.yaml")

    def run(line: str) -> Result:
        invocation, _, target = line.removesuffix(f" || [ $? -eq {DIFFERENT} ]").partition(" > ")
        result = command(*shlex.split(invocation)[1:])
        if target:
            Path(target).write_text(result.out)
        return result

    for line in setup:
        assert run(line).status == 0, line
    assert run(review).status == run(nightly).status == 0

    # The reviewer's token sees no difference in grants, so it must not report them as applied or unchanged.
    document = yaml_files.load(path.read_text())
    document["grants"]["shop"] = ["produce"]
    path.write_text(yaml_files.dump(document))
    assert "Grants were not compared" in run(review).out
    for line in (deploy, nightly):
        assert run(line.replace("deploy.token", "review.token")).status == NO_ACCESS
    with Admin(live_node.url, Path("review.token").read_text().strip()) as reviewer, pytest.raises(Forbidden):
        reviewer.apply_config(document)

    document["topics"]["order-created.v1"] = {"settings": {"retention": "7 days"}}
    path.write_text(yaml_files.dump(document))
    reviewed = run(review)
    assert (reviewed.status, "7 days" in reviewed.out) == (DIFFERENT, True)
    assert run(deploy).status == run(nightly).status == 0

    command("permissions", "grant", TOPIC, "stranger", "admin")
    drifted = run(nightly)
    assert drifted.status == DIFFERENT
    assert f"stranger on {TOPIC} (admin)" in drifted.out
    assert run(nightly.removesuffix(" --strict")).status == 0
    assert "stranger" not in run(review).out


def test_wildcard_roles_are_refused(command: Command) -> None:
    for arguments in (
        ("permissions", "grant", NAMESPACE, "team.*", "produce"),
        ("permissions", "grant", "/", "*", "metrics"),
        ("tenants", "create", "wildcards", "--admin-role", "team.*"),
        ("tenants", "update", "public", "--admin-role", "team.*"),
    ):
        result = command(*arguments)
        assert (result.status != 0, "no wildcard" in result.err) == (True, True)
