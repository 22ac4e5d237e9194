"""Serve the console's static files under a fingerprint, so that browsers keep them until an upgrade.

The fingerprint is in the directory, as in `webui-0123456789ab/js/kit/api.js`. The relative imports of ES
modules inherit it, so no build step has to rewrite them.
"""

import hashlib
import re
from functools import cache
from pathlib import Path
from typing import Any

from django.contrib.staticfiles.storage import StaticFilesStorage
from django.http import HttpRequest, HttpResponseBase
from whitenoise.middleware import WhiteNoiseMiddleware  # type: ignore[import-untyped]

DIRECTORY = Path(__file__).parent / "static"
FINGERPRINTED = re.compile(r"^/static/webui-([0-9a-f]{12})/")
FOREVER = "max-age=31536000, public, immutable"


@cache
def fingerprint() -> str:
    files = sorted(path for path in DIRECTORY.rglob("*") if path.is_file())

    digest = hashlib.sha256()
    for path in files:
        digest.update(path.relative_to(DIRECTORY).as_posix().encode() + path.read_bytes())
    return digest.hexdigest()[:12]


class FingerprintStorage(StaticFilesStorage):
    def url(self, name: Any) -> str:
        return super().url(re.sub("^webui/", f"webui-{fingerprint()}/", name))


class StaticFilesMiddleware(WhiteNoiseMiddleware):  # type: ignore[misc]
    """Accepts any fingerprint, because during an upgrade a page may come from a node of another version."""

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        if match := FINGERPRINTED.match(request.path_info):
            request.path_info = f"/static/webui/{request.path_info[match.end() :]}"

        response: HttpResponseBase = super().__call__(request)
        if match and response.status_code in {200, 304}:
            response["Cache-Control"] = FOREVER if match[1] == fingerprint() else "no-store"
        return response
