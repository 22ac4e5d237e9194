"""Serve the console's static files under a fingerprint, so that browsers keep them until they change.

The fingerprint is in the directory, as in `webui-0123456789ab/built/console.js`, so relative URLs inherit it.
"""

import re
from functools import cache
from typing import Any

from django.contrib.staticfiles.storage import StaticFilesStorage
from django.http import HttpRequest, HttpResponseBase
from whitenoise.middleware import WhiteNoiseMiddleware  # type: ignore[import-untyped]

from webui import bundle

SOURCE_DIRECTORY = re.compile(r"^webui/(css|js)/(.*/)?")
FINGERPRINTED = re.compile(r"^/static/webui-([0-9a-f]{12})/")
FOREVER = "max-age=31536000, public, immutable"


@cache
def fingerprint() -> str | None:
    bundle.update()
    return bundle.read_fingerprint()


class FingerprintStorage(StaticFilesStorage):
    """A template names a script or style by its source, and gets the URL of the built file."""

    def url(self, name: Any) -> str:
        built = SOURCE_DIRECTORY.sub("webui/built/", name)
        return super().url(re.sub("^webui/", f"webui-{fingerprint()}/", built))


class StaticFilesMiddleware(WhiteNoiseMiddleware):  # type: ignore[misc]
    """Accepts any fingerprint, because during an upgrade a page may come from a node of another version."""

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        if bundle.IS_CHECKOUT and "text/html" in request.headers.get("Accept", ""):
            fingerprint.cache_clear()  # The page then shows the latest edits.

        match = FINGERPRINTED.match(request.path_info)
        if not match:
            other_response: HttpResponseBase = super().__call__(request)
            return other_response

        # WhiteNoise's own list has the files' sizes at the node's start, before any later build.
        file = self.find_file(f"/static/webui/{request.path_info[match.end() :]}")
        response: HttpResponseBase = self.serve(file, request) if file else self.get_response(request)
        if response.status_code in {200, 304}:
            response["Cache-Control"] = FOREVER if match[1] == bundle.read_fingerprint() else "no-store"
        return response
