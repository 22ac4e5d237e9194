"""Deeply nested input causes a usage error instead of a traceback."""

import base64
from pathlib import Path

import pytest

from tests.support.cli import Command

TOPIC = "public/default/nested"
DEPTHS = (101, 940, 960, 980, 1_000, 60_000)
"""Just over our limit, around Python's recursion limit, and far beyond it."""


def nested(depth: int) -> str:
    return "[" * depth + "]" * depth


@pytest.mark.nightly
@pytest.mark.parametrize("depth", DEPTHS)
@pytest.mark.parametrize(
    "argv",
    [
        ("autoscale", "set-policy", TOPIC, "maxSegments={nested}"),
        ("autoscale", "set-policy", TOPIC, "--json", '{"maxSegments": {nested}}'),
        ("autoscale", "preview", TOPIC, "maxSegments={nested}"),
        ("jobs", "policy-replay", "--policy", "{file}"),
        (
            "subscriptions",
            "seek",
            TOPIC,
            "-s",
            "reader",
            "--checkpoint",
            '{"version": 1, "positions": {nested}}',
        ),
        ("tokens", "rotate", "{token}"),
        ("--config", "{config}", "topics", "list", "public/default"),
    ],
    ids=lambda argv: argv[0],
)
def test_deeply_nested_argument_is_rejected(
    offline_command: Command, tmp_path: Path, argv: tuple[str, ...], depth: int
) -> None:
    text = nested(depth)
    claims = base64.urlsafe_b64encode(text.encode()).decode().rstrip("=")
    files = {"file": text, "token": f"a.{claims}.c", "config": f"url = {text}"}
    for name, content in files.items():
        (tmp_path / name).write_text(content)
        argv = tuple(word.replace(f"{{{name}}}", str(tmp_path / name)) for word in argv)
    argv = tuple(word.replace("{nested}", text) for word in argv)
    rejected = offline_command("-o", "json", *argv)
    assert (rejected.status, rejected.error["code"]) == (2, "usage")
    assert offline_command(*argv).err.startswith(("Error:", "Usage:"))


def test_deeply_nested_line_is_rejected(command: Command, tmp_path: Path) -> None:
    command("topics", "create", TOPIC)
    source = tmp_path / "lines"
    source.write_text(f'{{"value": "a"}}\n{{"value": {nested(max(DEPTHS))}}}\n')
    rejected = command("-o", "json", "produce", TOPIC, "-f", str(source), "--format=messages")
    assert (rejected.status, rejected.error["code"], "line 2" in rejected.error["reason"]) == (
        2,
        "usage",
        True,
    )


@pytest.mark.nightly
@pytest.mark.slow
def test_line_near_recursion_limit_is_sent_or_rejected(command: Command, tmp_path: Path) -> None:
    command("topics", "create", TOPIC)
    source = tmp_path / "lines"
    for depth in range(900, 1_001, 2):
        source.write_text(f'{{"value": {nested(depth)}}}\n')
        sent = command("produce", TOPIC, "-f", str(source), "--format=messages")
        assert sent.status == 0 or (sent.status, "line 1" in sent.err) == (2, True)
