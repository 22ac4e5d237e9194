"""Check the generated parts of the pages in `docs/`, or update them with `--write`.

A page asks for a part with two lines:

    <!-- begin generated: NAME ARGUMENT... -->
    <!-- end generated -->

NAME is a table of `tables.py`, or another key of `GENERATORS`.
"""

import argparse
import re
import shlex
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path

from launch.processes.process import ROOT
from tools.docs import cli, sdk, tables

GENERATORS: dict[str, Callable[..., Iterable[str]]] = {
    **{name: partial(tables.render, name) for name in tables.TABLES},
    "rest_sections": tables.render_rest_sections,
    "commands": cli.render_commands,
    "api": sdk.render_names,
    "api_without_constructors": partial(sdk.render_names, with_constructors=False),
    "api_without_members": partial(sdk.render_names, with_members=False),
    "admin_results": sdk.render_admin_results,
}
"""Each function takes the arguments of the comment, and yields Markdown paragraphs."""
BEGIN, END = "<!-- begin generated: ", "<!-- end generated -->"
PART = re.compile(rf"^{BEGIN}([^\n]+) -->\n.*?^{END}$", re.MULTILINE | re.DOTALL)


def main(argv: Sequence[str], root: Path = ROOT) -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.docs")
    parser.add_argument("--write", action="store_true", help="update the pages instead of checking them")
    options = parser.parse_args(argv)

    problems = []
    for page in sorted((root / "docs").rglob("*.md")):
        name = page.relative_to(root)
        text = page.read_text()

        # Without its end, a part would replace the prose up to the end of the next part.
        if text.count(BEGIN) != len(PART.findall(text)):
            problems.append(f"{name} has a generated part without an end. Add the line `{END}`.")
            continue

        updated_text = PART.sub(_render_part, text)
        if updated_text == text:
            continue
        if options.write:
            page.write_text(updated_text)
        else:
            problems.append(f"{name} does not match the code. Run `./run check --fix`.")

    for problem in problems:
        print(f"error: {problem}", file=sys.stderr)
    return 1 if problems else 0


def _render_part(part: re.Match[str]) -> str:
    name, *arguments = shlex.split(part[1])
    paragraphs = filter(None, GENERATORS[name](*arguments))
    return "\n\n".join([f"{BEGIN}{part[1]} -->", *paragraphs, END])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
