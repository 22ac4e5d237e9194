"""An HTTP server that records the requests of webhooks."""

import json
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from tests.support.certificates import Issued

SECRET_PATH = "/services/T0PS3CRET"


@dataclass
class Receiver:
    """Responds with `status` and `headers`, once `responding` is set."""

    url: str = ""
    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)
    requests: list[tuple[bytes, dict[str, str]]] = field(default_factory=list)
    responding: threading.Event = field(default_factory=threading.Event)

    @property
    def payloads(self) -> list[Any]:
        return [json.loads(body) for body, _ in self.requests]


@contextmanager
def receive_webhooks(certificate: Issued | None = None) -> Iterator[Receiver]:
    receiver = Receiver()
    receiver.responding.set()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            status = receiver.status  # A test may change it as soon as it sees the request.
            receiver.requests.append((body, dict(self.headers)))
            receiver.responding.wait()
            with suppress(OSError):  # The sender may have given up.
                self.send_response(status)
                for name, value in receiver.headers.items():
                    self.send_header(name, value)
                self.end_headers()

        def log_message(self, *arguments: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        receiver.url = f"http://127.0.0.1:{server.server_port}{SECRET_PATH}"
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate.cert, certificate.key)
            server.socket = context.wrap_socket(server.socket, server_side=True)
            receiver.url = receiver.url.replace("http", "https", 1)

        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        try:
            yield receiver
        finally:
            receiver.responding.set()
            server.shutdown()
