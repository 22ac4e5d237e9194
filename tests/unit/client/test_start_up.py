"""A short-lived client repeats no expensive set-up."""

import ast
import os
import subprocess
import sys
from inspect import getmembers, isfunction
from pathlib import Path
from typing import get_args, get_type_hints

import pytest

from scalable import client
from scalable.cli import root
from scalable.cli.command_index import COMMANDS
from scalable.client import ServiceAddress
from scalable.wire.transport import environment_context
from tests.support.certificates import Authority

URL = "https://127.0.0.1"
RULES = {
    f"scalable.domain.{name}" for name in ("attached", "autoscale", "configuration", "diagnosis", "load")
}
"""Each of these imports much of the domain."""


def list_imports(code):
    program = f"import sys; {code}; print(*sys.modules)"
    return set(subprocess.check_output([sys.executable, "-c", program], text=True).split())


def test_producer_is_imported_without_the_other_clients_and_the_servers_rules() -> None:
    clients = {"httpx", "scalable.client.admin", "scalable.client.consumer", "scalable.wire.rest"}
    assert not list_imports("from scalable.client import Producer") & (clients | RULES)


def test_admin_returns_results_without_importing_their_types_or_the_servers_rules():
    call = "Admin._json = lambda *_, **__: {}; Admin('http://127.0.0.1:1', 't').get_schema('orders')"
    assert not list_imports(f"from scalable.client import Admin; {call}") & RULES


def test_admin_names_the_rest_types_only_where_they_are_not_evaluated():
    """Evaluating any of them imports them all, and the server's rules with them."""
    for module in Path(client.__file__).with_name("admin").glob("*.py"):
        tree = ast.parse(module.read_text())
        for node in ast.walk(tree):
            node.annotation = node.returns = None

        names = [node for node in ast.walk(tree) if isinstance(node, ast.Name)]
        assert [f"{module.name}:{name.lineno}" for name in names if name.id == "rest"] == []


def test_annotations_of_admin_can_be_resolved():
    hints = {name: get_type_hints(method) for name, method in getmembers(client.Admin, isfunction)}
    assert get_args(hints["list_transactions"]["state"]) == ("OPEN", "COMMITTED", "ABORTED")


@pytest.mark.parametrize("arguments", [["produce"], ["consume"], ["messages", "import"]])
def test_command_that_moves_messages_imports_none_of_the_servers_rules(arguments):
    assert not list_imports(f"from scalable.cli.root import run; run({[*arguments, '--help']})") & RULES


@pytest.mark.parametrize("arguments", [["--help"], ["topics", "list", "--help"]])
def test_command_imports_no_other_command_and_no_unused_client(arguments):
    loaded = list_imports(f"from scalable.cli.root import run; run({arguments})")

    assert not loaded & {"websockets", "yaml", "scalable.wire.rest.stats", "scalable.cli.commands.access"}
    assert not loaded & RULES


def test_index_lists_each_command_with_its_name_and_summary():
    found = {each.name: each.get_short_help_str(200) for each in root.command.commands.values()}

    assert found == {name: summary for name, (_, summary) in COMMANDS.items()}


def test_only_public_names_load_on_demand() -> None:
    assert [name for name in client.__all__ if not hasattr(client, name)] == []
    assert not hasattr(client, "asyncio")


@pytest.mark.parametrize("variable", ["SCALABLE_TLS_CA", "SSL_CERT_FILE"])
def test_clients_share_a_trust_store_that_follows_its_file(
    variable: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(variable, str(link := tmp_path / "trusted.pem"))
    for name in ("old-ca", "new-ca"):
        link.unlink(missing_ok=True)
        link.symlink_to(Authority(tmp_path, name).file)
        context = environment_context(os.environ)
        assert name in str(context.refresh().context.get_ca_certs())
        assert ServiceAddress(URL).tls is context


@pytest.mark.parametrize("variable", ["SCALABLE_TLS_CERT", "SCALABLE_TLS_KEY"])
def test_invalid_certificate_or_key_fails_only_without_an_earlier_version(
    variable: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    issued = Authority(tmp_path, "ca").issue("orders")
    files = {"SCALABLE_TLS_CERT": issued.cert, "SCALABLE_TLS_KEY": issued.key}
    for name, path in files.items():
        monkeypatch.setenv(name, str(path))
    valid = files[variable].read_text()

    files[variable].write_text("invalid")
    with pytest.raises(OSError, match="cannot be used"):
        ServiceAddress(URL)

    files[variable].write_text(valid)
    context = ServiceAddress(URL).tls
    files[variable].write_text("invalid")
    assert ServiceAddress(URL).tls is context
