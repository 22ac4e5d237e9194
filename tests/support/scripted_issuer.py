"""An OAuth2 issuer for the answers that a real one does not give. See `tests.support.oidc` for a real one."""

import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl

SECRET = "the+client/secret"
LIFETIME_SECONDS = 200


class ScriptedIssuer(ThreadingHTTPServer):
    """`answer` replaces the status and body of its token responses."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), IssuerHandler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.endpoint = f"{self.url}/token"
        self.forms: list[dict[str, str]] = []
        self.answer: tuple[int, str] | None = None
        self.lifetime_seconds = LIFETIME_SECONDS
        self.trickles = False

    @property
    def body(self) -> dict[str, Any]:
        client = {"issuerUrl": self.url, "clientId": "topics", "clientSecret": SECRET, "audience": "pulsar"}
        return {"oauth2": client}


class IssuerHandler(BaseHTTPRequestHandler):
    server: ScriptedIssuer

    def do_GET(self) -> None:
        with suppress(OSError):
            while self.server.trickles:
                self.wfile.write(b"H")
                time.sleep(0.05)
            self._reply(200, json.dumps({"token_endpoint": self.server.endpoint}))

    def do_POST(self) -> None:
        issuer = self.server
        issuer.forms.append(dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode())))
        token = {"access_token": f"issued-{len(issuer.forms)}", "expires_in": issuer.lifetime_seconds}
        with suppress(OSError):
            self._reply(*issuer.answer or (200, json.dumps(token)))

    def _reply(self, status: int, body: str) -> None:
        self.send_response(status)
        self.send_header("Location", self.server.endpoint)
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_: Any) -> None:
        pass


@contextmanager
def run_issuer() -> Iterator[ScriptedIssuer]:
    with ScriptedIssuer() as issuer:
        threading.Thread(target=issuer.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield issuer
        finally:
            issuer.trickles = False
            issuer.shutdown()
