"""Logins through providers that behave like Entra ID, AD FS, Authelia and Hydra."""

import base64
import json
import ssl
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, unquote_plus

import jwt
import pytest
from django.contrib.auth.models import User
from django.test import RequestFactory
from pytest_django.fixtures import Settings

from scalable.api.core import single_sign_on
from scalable.api.core.single_sign_on import BASIC, POST, ProviderBackend
from scalable.domain.access import Scope
from scalable.domain.errors import LoginRefused, Unauthenticated
from scalable.domain.identity import MappingKind
from scalable.services.access import external_users, grants, identity, mappings, tokens, users
from scalable.services.access.authorization import authenticate
from scalable.services.access.provider import Provider
from tests.support.certificates import LOCAL, Authority
from tests.support.issuers import AUDIENCE, private_key, provider_token, public_jwk
from tests.support.rest.client import Rest

pytestmark = pytest.mark.usefixtures("db")

SECRET = "a+secret/with:special %characters"
AD_FS_ISSUER = "http://fs.example/adfs/services/trust"
OVERAGES = [{"_claim_names": {"groups": "src1"}}, {"hasgroups": True}]


class ProviderServer(ThreadingHTTPServer):
    """`method` is the client's registration. If `user_info` is None, that endpoint refuses."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"https://127.0.0.1:{self.server_port}"
        self.discovery: dict[str, Any] = {"token_endpoint_auth_methods_supported": [BASIC, POST]}
        self.method = POST
        self.tried_methods: list[str] = []
        self.claims: dict[str, Any] = {}
        self.user_info: dict[str, Any] | None = {}

    def log_in(self, sub: str = "ada", **claims: Any) -> User:
        self.claims = {"sub": sub, **claims}
        if single_sign_on.provider.metadata is None:
            single_sign_on.provider.wait_for_refresh()

        request = RequestFactory().get("/oidc/callback?code=code&state=state")
        request.session = {}  # type: ignore[assignment]
        user = ProviderBackend().authenticate(request, nonce="nonce")
        assert user is not None
        return user


class Handler(BaseHTTPRequestHandler):
    server: ProviderServer

    def do_GET(self) -> None:
        server = self.server
        if self.path == "/keys":
            self._reply(200, {"keys": [public_jwk("next"), public_jwk("provider")]})
        elif self.path != "/userinfo":
            endpoints = {f"{name}_endpoint": f"{server.url}/{name}" for name in ("token", "userinfo")}
            self._reply(
                200, {"issuer": server.url, "jwks_uri": f"{server.url}/keys", **endpoints, **server.discovery}
            )
        elif server.user_info is None:
            self._reply(401, {})
        else:
            self._reply(200, {"sub": server.claims["sub"], **server.user_info})

    def do_POST(self) -> None:
        server = self.server
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        secrets = {POST: form["client_secret"]} if "client_secret" in form else {}
        if header := self.headers["Authorization"]:
            _, secret = base64.b64decode(header.removeprefix("Basic ")).decode().split(":")
            secrets[BASIC] = unquote_plus(secret)
        server.tried_methods += secrets

        if secrets == {server.method: SECRET}:
            id_token = provider_token(iss=server.url, nonce="nonce", **server.claims)
            self._reply(200, {"access_token": "opaque", "id_token": id_token})
        else:
            self._reply(401, {"error": "invalid_client"})

    def _reply(self, status: int, body: object) -> None:
        content = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_: Any) -> None:
        pass


@pytest.fixture
def server(settings: Settings, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[ProviderServer]:
    """A provider with a private CA. The members of its group `ops` are superusers."""
    authority = Authority(tmp_path, "ca")
    certificate = authority.issue("provider", *LOCAL)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate.cert, certificate.key)

    cache = Provider()
    for module in (single_sign_on, identity):
        monkeypatch.setattr(module, "provider", cache)
    monkeypatch.setattr("mozilla_django_oidc.auth.reverse", lambda _: "/oidc/callback")
    mappings.set_mapping(kind=MappingKind.GROUP, name="ops", role="admin", actor="test")

    with ProviderServer() as running:
        running.socket = context.wrap_socket(running.socket, server_side=True)
        settings.SCALABLE_OIDC_ISSUER, settings.SCALABLE_OIDC_TLS_CA = running.url, str(authority.file)
        settings.SCALABLE_OIDC_CLIENT_ID = settings.SCALABLE_OIDC_AUDIENCE = AUDIENCE
        settings.SCALABLE_OIDC_CLIENT_SECRET = SECRET
        threading.Thread(target=running.serve_forever, args=[0.01], daemon=True).start()
        yield running
        running.shutdown()


def is_superuser(user: User) -> bool:
    login = external_users.find_logged_in(user_id=user.pk)
    assert login is not None
    return login[1].superuser


def issue_token_through_group(server: ProviderServer) -> str:
    server.log_in(groups=["ops"])
    issuer = authenticate(token=provider_token(iss=server.url, groups=["ops"]))
    return tokens.issue_token(role="app", actor="test", issuer=issuer).token


# The client's secret


@pytest.mark.parametrize("supported", [[BASIC, POST], []])
def test_client_can_be_registered_for_either_method(server: ProviderServer, supported: list[str]) -> None:
    server.discovery["token_endpoint_auth_methods_supported"] = supported

    for server.method in (BASIC, POST, BASIC):
        assert is_superuser(server.log_in(groups=["ops"]))

        server.tried_methods.clear()
        server.log_in(groups=["ops"])
        assert server.tried_methods == [server.method]


def test_wrong_secret_is_logged_with_the_providers_reason(
    server: ProviderServer, settings: Settings, caplog: pytest.LogCaptureFixture
) -> None:
    settings.SCALABLE_OIDC_CLIENT_SECRET = "mistyped"

    with pytest.raises(Unauthenticated, match="did not confirm"):
        server.log_in(groups=["ops"])
    assert "invalid_client" in caplog.text


# Groups


@pytest.mark.parametrize("overage", OVERAGES)
def test_groups_that_did_not_fit_revoke_nothing(server: ProviderServer, overage: dict[str, Any]) -> None:
    token = issue_token_through_group(server)

    with pytest.raises(LoginRefused, match="app roles"):
        server.log_in(**overage)

    assert authenticate(token=token).role == "app"
    assert is_superuser(User.objects.get(username="oidc:ada"))  # Earlier sessions go on.
    assert not authenticate(token=provider_token(iss=server.url, **overage)).superuser


def test_groups_that_did_not_fit_leave_only_personal_grants(server: ProviderServer) -> None:
    token = issue_token_through_group(server)
    grants.grant(scope=Scope("public", "default"), role="user:oidc:ada", actions=["consume"], actor="test")

    assert not is_superuser(server.log_in(**OVERAGES[0]))
    assert authenticate(token=token).role == "app"


@pytest.mark.parametrize(
    "claims", [{}, {"_claim_names": {"address": "src1"}}, {"groups": [], "hasgroups": True}]
)
def test_absent_groups_revoke_tokens(server: ProviderServer, claims: dict[str, Any]) -> None:
    token = issue_token_through_group(server)

    with pytest.raises(LoginRefused, match="none of the groups"):
        server.log_in(**claims)
    with pytest.raises(Unauthenticated, match="revoked"):
        authenticate(token=token)


def test_app_roles_work_despite_too_many_groups(server: ProviderServer, settings: Settings) -> None:
    settings.SCALABLE_OIDC_GROUPS_CLAIM = "roles"
    overage = OVERAGES[0] | OVERAGES[1]

    assert is_superuser(server.log_in(roles=["ops"], **overage))
    with pytest.raises(LoginRefused, match="none of the groups"):
        server.log_in(**overage)


def test_groups_come_from_user_info_whose_failure_revokes_nothing(server: ProviderServer) -> None:
    token = issue_token_through_group(server)
    server.user_info = {"groups": ["ops"]}
    assert is_superuser(server.log_in())

    server.user_info = None
    with pytest.raises(Unauthenticated, match="did not confirm"):
        server.log_in()
    assert authenticate(token=token).role == "app"


# Names


def test_every_subject_is_a_user_of_its_own(server: ProviderServer, rest: Rest) -> None:
    unfit = ["a/b+c=", "a/B+c=", "a" * 146, "a" * 255, "a ", "a\t", "a\0"]
    hashed = [server.log_in(sub, groups=["ops"]).username for sub in unfit]
    plain = ["a", " a", "a" * 145, "a%2Fb+c=", "a_b+c=", hashed[0], hashed[0].partition(":")[2]]

    assert len(set(hashed)) == len(unfit)
    for sub in plain:
        assert server.log_in(sub, groups=["ops"]).username == f"oidc:{sub}"

    listed = rest.json("/admin/v2/users?search=oidc")["users"]
    assert [user["external"] for user in listed] == [True] * len(unfit + plain)


def test_user_with_a_hashed_name_is_managed_like_the_others(server: ProviderServer, rest: Rest) -> None:
    username = server.log_in("a/b", groups=["ops"]).username
    assert username == "oidc-sha256:c14cddc033f64b9dea80ea675cf280a015e672516090a5626781153dc68fea11"
    token = provider_token("a/b", iss=server.url)
    assert authenticate(token=token).role == f"user:{username}"
    assert rest.error("POST", f"/admin/v2/users/{username}", {"superuser": True}) == (409, "external_user")

    users.update_user(username=username, active=False, actor="test")

    with pytest.raises(LoginRefused, match="inactive"):
        server.log_in("a/b", groups=["ops"])
    with pytest.raises(Unauthenticated, match="deactivated"):
        authenticate(token=token)


# AD FS


def test_ad_fs_is_not_asked_for_user_info(server: ProviderServer) -> None:
    server.discovery["access_token_issuer"], server.user_info = AD_FS_ISSUER, None

    with pytest.raises(LoginRefused, match="none of the groups"):
        server.log_in()


def test_ad_fs_access_token_is_accepted(server: ProviderServer, settings: Settings) -> None:
    server.discovery["access_token_issuer"] = AD_FS_ISSUER
    settings.SCALABLE_OIDC_USER_CLAIM = "upn"
    claims = {"iss": AD_FS_ISSUER, "aud": AUDIENCE, "exp": 2**32, "upn": "ada@example.com", "groups": "ops"}
    token = jwt.encode(claims, jwt.Key.load(private_key("provider"), "RS256"), headers={"x5t": "provider"})

    assert identity.needs_provider_keys(token)
    single_sign_on.provider.wait_for_refresh()

    assert authenticate(token=token).roles == {"user:oidc:ada@example.com", "admin"}
    with pytest.raises(Unauthenticated, match="issuer"):
        authenticate(token=provider_token(iss="http://other.example", upn="ada@example.com"))
