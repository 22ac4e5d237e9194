"""Extract sections and tables from documentation pages."""

import re

from tests.support.paths import ROOT

__all__ = ["ROOT", "page", "read_block", "rows", "section"]

CELL_END = re.compile(r"(?<!\\)\|")


def page(name: str) -> str:
    """Return the text of `docs/<name>.md`."""
    return (ROOT / "docs" / f"{name}.md").read_text()


def section(text: str, heading: str) -> str:
    """Return the text under a second-level heading."""
    return text.split(f"\n## {heading}\n")[1].split("\n## ")[0]


def read_block(heading: str, language: str, guide: str) -> str:
    """Return the first code block under a heading of a how-to guide."""
    text = page(f"how-to/{guide}").split(f"# {heading}\n")[1]
    return text.split(f"```{language}\n")[1].split("```")[0]


def rows(text: str, *header: str) -> list[tuple[str, ...]]:
    """Return the rows of all tables with this header. Fail if there is no such table."""
    found: list[tuple[str, ...]] = []
    inside = header_seen = False
    for line in text.splitlines():
        cells = tuple(cell.strip() for cell in CELL_END.split(line)[1:-1])
        if cells == header:
            inside = header_seen = True
        elif not line.startswith("|"):
            inside = False
        elif inside and set("".join(cells)) - set(":- "):
            found.append(cells)
    assert header_seen, f"no table has the header {header}"
    return found
