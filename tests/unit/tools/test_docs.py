"""The generated parts of the documentation."""

from pathlib import Path

import pytest

from tools.docs.__main__ import main

BEGIN, END = "<!-- begin generated: exit_statuses -->", "<!-- end generated -->"


def write_page(root: Path, text: str) -> Path:
    page = root / "docs/page.md"
    page.parent.mkdir()
    page.write_text(text)
    return page


def test_stale_page_fails_until_it_is_written(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    page = write_page(tmp_path, f"Before\n{BEGIN}\nStale\n{END}\nAfter\n")

    assert main([], tmp_path) == 1
    assert "docs/page.md does not match the code. Run `./run check --fix`." in capsys.readouterr().err
    assert "Stale" in page.read_text()

    assert main(["--write"], tmp_path) == 0
    assert page.read_text().startswith(f"Before\n{BEGIN}\n\n| Status | Meaning |\n")
    assert page.read_text().endswith(f"|\n\n{END}\nAfter\n")
    assert main([], tmp_path) == 0


def test_part_without_an_end_does_not_replace_prose(tmp_path: Path) -> None:
    text = f"{BEGIN}\nProse\n{BEGIN}\n{END}\n"
    page = write_page(tmp_path, text)

    assert main(["--write"], tmp_path) == 1
    assert page.read_text() == text
