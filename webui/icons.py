"""Serve the Lucide icons of the console's scripts as one stylesheet, instead of a request for each."""

import re
from functools import lru_cache
from importlib.resources import files
from urllib.parse import quote
from zipfile import ZipFile

from django.http import HttpRequest, HttpResponse

from webui import assets, bundle

STRING_LITERAL = re.compile(r'"([a-z0-9-]+)(?=")')


def stylesheet(request: HttpRequest, fingerprint: str) -> HttpResponse:
    current = bundle.read_fingerprint()
    headers = {"Cache-Control": assets.FOREVER if fingerprint == current else "no-store"}
    return HttpResponse(_build_rules(current), content_type="text/css", headers=headers)


@lru_cache(maxsize=1)
def _build_rules(fingerprint: str | None) -> str:
    """Include every icon whose name is a string in the bundle, so that nobody has to keep a list."""
    words = set(STRING_LITERAL.findall((bundle.OUTPUT / "console.js").read_text(encoding="utf-8")))

    rules = []
    with (files("lucide") / "lucide.zip").open("rb") as file, ZipFile(file) as archive:
        names = {name.removesuffix(".svg") for name in archive.namelist()}
        for name in sorted(names & words):
            image = " ".join(archive.read(f"{name}.svg").decode().replace('"', "'").split())
            address = f"data:image/svg+xml,{quote(image, safe=" '=/:,")}"
            rules.append(f'[data-icon="{name}"]{{mask-image:url("{address}")}}')
    return "\n".join(rules)
