"""Files and streams are UTF-8 on every system. These tests need no node, so they also run on Windows."""

import codecs
import io
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from scalable.cli import root
from scalable.cli.exit_codes import USAGE
from scalable.cli.invocation import read_config
from scalable.cli.output import Output, private_file
from scalable.client import TokenFile
from scalable.wire.files.reader import FileReader, ReadOptions
from tests.support.fixed_answers import answering
from tests.support.paths import ROOT
from tests.support.windows import CLI, windows_python


def walk_parameters(command: click.Command) -> Iterator[click.Parameter]:
    yield from command.params
    if isinstance(command, click.Group):
        for child in command.commands.values():
            yield from walk_parameters(child)


def test_every_text_file_option_names_its_encoding() -> None:
    """The linter's rule knows `open`, but not `click.File`."""
    for parameter in walk_parameters(root.command):
        if isinstance(parameter.type, click.File) and "b" not in parameter.type.mode:
            assert parameter.type.encoding == "utf-8-sig", parameter.name


def test_settings_may_have_a_byte_order_mark_and_crlf(tmp_path: Path) -> None:
    token, config = tmp_path / "token", tmp_path / "config.toml"
    token.write_bytes(codecs.BOM_UTF8 + b"secret\r\n")
    config.write_bytes(codecs.BOM_UTF8 + 'token_file = "München"\r\n'.encode())

    assert TokenFile(token)() == "secret"
    assert read_config(config, Output(as_json=False), required=True) == {"token_file": "München"}


@pytest.mark.parametrize(("content", "values"), [(b"a\r\nb\r\n", [b"a", b"b"]), (b"", [])])
def test_byte_order_mark_is_no_part_of_a_value(content: bytes, values: list[bytes]) -> None:
    messages = FileReader(io.BytesIO(codecs.BOM_UTF8 + content), "a.txt", ReadOptions())

    assert [message.record.value for message in messages] == values


def test_written_file_keeps_its_line_ends(tmp_path: Path) -> None:
    path = tmp_path / "export"

    with private_file(str(path)) as file:
        file.write("北京\r\n\n")

    assert path.read_bytes() == "北京\r\n\n".encode()


def test_utf16_file_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Windows PowerShell's `>` writes this encoding."""
    path = tmp_path / "order.avsc"
    path.write_text('"string"', encoding="utf-16")

    status = root.run(["schemas", "register", "orders", "--type", "AVRO", "-f", str(path)])

    assert status == USAGE
    assert "order.avsc is not valid UTF-8" in capsys.readouterr().err


@pytest.mark.parametrize("option", ["--config", "--token-file"])
def test_utf16_setting_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str], option: str) -> None:
    path = tmp_path / "setting"
    path.write_text("secret", encoding="utf-16")

    status = root.run([option, str(path), "topics", "list"])

    assert status == USAGE
    assert "setting is not valid UTF-8. Save it in that encoding" in capsys.readouterr().err


def test_pipe_gets_utf8_with_plain_line_ends() -> None:
    properties = {"city": "北京"}

    with answering(200, {"Content-Type": "application/json"}, json.dumps(properties).encode()) as url:
        command = windows_python(CLI, "--url", url, "-o", "json", "topics", "properties", "get", "orders")
        done = subprocess.run(command, cwd=ROOT, capture_output=True, timeout=60, check=False)

    assert (done.returncode, done.stderr) == (0, b"")
    assert done.stdout == '{\n  "city": "北京"\n}\n'.encode()
