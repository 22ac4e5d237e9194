"""Policies with duplicate JSON keys."""

from pathlib import Path

import pytest

from tests.support.cli import Command

TWICE = '{"maxSegments": 8, "minSegments": 1, "maxSegments": 9}'


@pytest.mark.parametrize(
    "argv",
    [
        ("autoscale", "set-policy", "public/default/x", "--json", TWICE),
        ("autoscale", "set-policy", "public/default", "--json", TWICE),
        (
            "autoscale",
            "set-policy",
            "public/default/x",
            "--json",
            '{"a": [{"maxSegments": 8, "maxSegments": 8}]}',
        ),
        ("autoscale", "set-policy", "public/default/x", f"profile={TWICE}"),
        ("autoscale", "preview", "public/default/x", f"profile={TWICE}"),
        ("jobs", "policy-replay", "--policy", "{file}"),
    ],
)
def test_duplicate_key_is_usage_error(
    offline_command: Command, argv: tuple[str, ...], tmp_path: Path
) -> None:
    file = tmp_path / "policy.json"
    file.write_text(TWICE)
    result = offline_command(*(word.replace("{file}", str(file)) for word in argv))
    assert (result.status, result.out) == (2, "")
    assert "'maxSegments'" in result.err
