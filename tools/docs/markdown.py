"""Write Markdown that GitHub and MkDocs show alike."""

import re


def code(*names: object) -> str:
    return ", ".join(f"`{name}`" for name in names)


def prose(text: str) -> str:
    """Join plain text into one line. Outside code spans, escape what would become emphasis or HTML."""
    escapes = {"*": r"\*", "<": "&lt;"}
    line = " ".join(text.split())
    return re.sub(r"`.*?`|[*<]", lambda match: escapes.get(match[0], match[0]), line)
