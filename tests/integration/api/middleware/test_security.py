"""Security headers and the handling of untrusted query strings."""

import httpx
import pytest
from django.contrib.auth.models import User
from django.test import Client

from tests.support.rest.client import NAMESPACE, Rest
from tests.support.ws.peers import raw_socket
from tools.sandbox import LiveNode

pytestmark = pytest.mark.core


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("query", ["q=%00", "role__exact=%00", "%00=1", "actor=a&actor=%00", "o=%00"])
@pytest.mark.parametrize(
    "page", ["scalable/auditevent", "scalable/servicetoken", "scalable/grant", "auth/user"]
)
def test_admin_pages_reject_nul_in_query(db: None, page: str, query: str) -> None:
    client = Client()
    client.force_login(User.objects.create_superuser("ada", password="x"))
    assert client.get(f"/manage/{page}/?{query}").status_code == 400
    assert client.get(f"/manage/{page}/?q=%20").status_code == 200


@pytest.mark.parametrize("path", ["/login", "/topics", "/docs", NAMESPACE, "/livez", "/nowhere"])
def test_responses_have_security_headers(db: None, path: str) -> None:
    client = Client()
    client.force_login(User.objects.create_superuser("ada", password="x"))
    response = client.get(path)
    policy = dict(part.strip().partition(" ")[::2] for part in response["Content-Security-Policy"].split(";"))
    assert policy["default-src"] == "'none'"
    assert policy.get("script-src", "'none'") in {"'self'", "'none'"}  # neither inline nor eval
    assert policy["frame-ancestors"] == policy["base-uri"] == "'none'"
    assert "*" not in response["Content-Security-Policy"]
    assert response["X-Content-Type-Options"] == "nosniff"
    assert response["Cache-Control"]
    if response["Content-Type"].startswith("text/html"):
        assert b"<script>" not in response.content


def test_views_override_the_csp(rest: Rest) -> None:
    assert "connect-src 'self' ws://testserver" in Client().get("/login")["Content-Security-Policy"]


async def test_query_strings_are_not_logged(live_node: LiveNode) -> None:
    path = f"lookup/public/default/nothing?token={live_node.admin_token}"
    async with raw_socket(live_node, path):
        pass
    async with httpx.AsyncClient(trust_env=False, timeout=25) as client:
        assert (
            await client.get(f"{live_node.url}{NAMESPACE}?token={live_node.admin_token}")
        ).status_code == 401
    live_node.process.stop()
    log = live_node.process.log.path.read_text()
    assert "lookup/public/default/nothing" in log
    assert live_node.admin_token not in log
