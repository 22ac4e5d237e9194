"""Whom to call about a topic, as its properties `owner` and `runbook` say."""

import re
from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import quote

MAX_OWNER_CHARACTERS = 200
MAX_LINK_CHARACTERS = 2_000


class Contact(NamedTuple):
    """Each field is one line of text, or empty. It is named like its property."""

    owner: str = ""
    runbook: str = ""

    @classmethod
    def resolve(cls, own: Mapping[str, str], source: Mapping[str, str]) -> Contact:
        """Read a topic's properties. A dead-letter topic takes what it lacks from those of its `source`."""

        def read(name: str) -> str:
            return " ".join(own.get(name, "").split() or source.get(name, "").split())

        return cls(read("owner")[:MAX_OWNER_CHARACTERS], read("runbook"))


def to_link(text: str) -> str | None:
    """Return an HTTP or HTTPS address in a form that cannot end a link's markup, or None for other text."""
    if not re.fullmatch(r"https?://[^\s/]\S*", text, re.IGNORECASE):
        return None

    link = quote(text, safe="%/:?#=&+,;@!$")
    return link if len(link) <= MAX_LINK_CHARACTERS else None
