"""Bearer tokens and the permissions of built-in roles."""

import base64
import hmac
import json
from types import SimpleNamespace

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from django.conf import settings
from pytest_django.fixtures import Settings

from scalable.domain.access import GRANTABLE, Permission, Scope
from scalable.domain.errors import Forbidden, InvalidName, TokenNotFound, Unauthenticated
from scalable.services.access import authorization, tokens
from scalable.services.access.authorization import authenticate, mint_token, require


def test_token_authenticates_as_its_role() -> None:
    admin, system = (
        authenticate(token=mint_token(role="admin")),
        authenticate(token=mint_token(role="system")),
    )
    assert (admin.role, admin.superuser, admin.system) == ("admin", True, False)
    assert (system.role, system.superuser, system.system) == ("system", False, True)


TOPIC, SAMPLES = Scope("public", "default", "orders"), Scope("system", "load", "samples")


@pytest.mark.parametrize(
    ("role", "scope", "permissions"),
    [
        ("admin", TOPIC, {*GRANTABLE, Permission.SUPERUSER, Permission.OBSERVE, Permission.AUTHENTICATED}),
        (
            "admin",
            SAMPLES,
            {Permission.LOOKUP, Permission.SUPERUSER, Permission.OBSERVE, Permission.AUTHENTICATED},
        ),
        (
            "system",
            TOPIC,
            {Permission.LOOKUP, Permission.SYSTEM, Permission.OBSERVE, Permission.AUTHENTICATED},
        ),
        ("system", SAMPLES, {*GRANTABLE, Permission.SYSTEM, Permission.OBSERVE, Permission.AUTHENTICATED}),
        ("somebody", TOPIC, {Permission.AUTHENTICATED}),
        ("somebody", SAMPLES, {Permission.AUTHENTICATED}),
    ],
)
def test_builtin_role_permissions(db: None, role: str, scope: Scope, permissions: set[Permission]) -> None:
    subject = authenticate(token=mint_token(role=role))
    for permission in Permission:
        if permission in permissions:
            assert require(subject=subject, permission=permission, scope=scope) is subject
        else:
            with pytest.raises(Forbidden):
                require(subject=subject, permission=permission, scope=scope)


def test_anonymous_caller_has_no_permissions() -> None:
    with pytest.raises(Unauthenticated):
        require(subject=None, permission=Permission.AUTHENTICATED)


def _unsigned() -> str:
    head, body = ({"alg": "none", "typ": "JWT"}, {"sub": "admin"})
    parts = [
        base64.urlsafe_b64encode(json.dumps(part).encode()).rstrip(b"=").decode() for part in (head, body)
    ]
    return f"{parts[0]}.{parts[1]}."


def _signed(claims: dict[str, object]) -> str:
    """Sign arbitrary claims, bypassing the validation in `jwt.encode`."""
    payload = json.dumps(claims).encode()
    return jwt.api_jws.encode(payload, settings.SCALABLE_TOKEN_SECRET, "HS256")


@pytest.mark.parametrize(
    "token",
    [
        pytest.param("", id="empty"),
        pytest.param("not a token", id="no-token"),
        pytest.param(_unsigned(), id="unsigned"),
        pytest.param(jwt.encode({"sub": "admin"}, "k" * 40, "HS256"), id="another-key"),
        pytest.param(jwt.encode({"sub": "admin"}, "k" * 64, "HS512"), id="another-algorithm"),
        pytest.param(lambda: jwt.encode({}, settings.SCALABLE_TOKEN_SECRET, "HS256"), id="no-subject"),
        pytest.param(
            lambda: jwt.encode({"sub": 7}, settings.SCALABLE_TOKEN_SECRET, "HS256"), id="odd-subject"
        ),
        pytest.param(lambda: mint_token(role="admin", ttl_seconds=-1), id="expired"),
        *(
            pytest.param(lambda sub=sub: _signed({"sub": sub}), id=f"subject-{name}")
            for name, sub in {
                "empty": "",
                "line-break": "a\nb",
                "nul": "a\0",
                "surrogate": "a\ud800",
                "long": "a" * 256,
                "workers": "topic:orders",
            }.items()
        ),
        *(
            pytest.param(lambda exp=exp: _signed({"sub": "admin", "exp": exp}), id=f"expiry-{name}")
            for name, exp in {"huge": 10**400, "infinite": float("inf"), "text": "never", "list": []}.items()
        ),
    ],
)
def test_invalid_tokens_are_rejected(token: object) -> None:
    with pytest.raises(Unauthenticated):
        authenticate(token=token() if callable(token) else str(token))


def test_unexpired_token_is_accepted() -> None:
    assert authenticate(token=mint_token(role="admin", ttl_seconds=60)).superuser


def test_verified_token_is_rejected_from_its_expiry_on(monkeypatch: pytest.MonkeyPatch) -> None:
    token = mint_token(role="admin", ttl_seconds=3_600)
    expires_at = authenticate(token=token).expires_at_seconds
    monkeypatch.setattr(authorization, "time", SimpleNamespace(time=lambda: expires_at))
    with pytest.raises(Unauthenticated, match="expired"):
        authenticate(token=token)


def test_verified_token_follows_revocation_and_settings(db: None, settings: Settings) -> None:
    issued, token = tokens.issue_token(role="admin", actor="test"), mint_token(role="admin")
    assert authenticate(token=issued.token).superuser
    assert authenticate(token=token).superuser
    tokens.revoke_token(token_id=issued.token_id, actor="test")
    with pytest.raises(Unauthenticated, match="revoked"):
        authenticate(token=issued.token)
    settings.SCALABLE_SUPERUSER_ROLES = []
    assert not authenticate(token=token).superuser
    settings.SCALABLE_TOKEN_SECRET = "another secret, which is also longer than 32 bytes"
    with pytest.raises(Unauthenticated, match="signature"):
        authenticate(token=token)


# Externally signed tokens.


@pytest.fixture(scope="module")
def key_pair() -> tuple[str, str]:
    """A private and a public key, as PEM."""
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    public = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    return private.decode(), public.decode()


def test_external_token_requires_public_key(db: None, settings: Settings, key_pair: tuple[str, str]) -> None:
    private, public = key_pair
    token = jwt.encode({"sub": "admin", "jti": "theirs"}, private, "RS256")
    with pytest.raises(Unauthenticated):
        authenticate(token=token)
    settings.SCALABLE_TOKEN_PUBLIC_KEY = public
    assert authenticate(token=token).superuser
    assert authenticate(token=mint_token(role="system")).system
    with pytest.raises(Unauthenticated, match="expired"):
        authenticate(token=jwt.encode({"sub": "admin", "exp": 1}, private, "RS256"))


def test_external_token_is_revoked_by_id_and_role(
    db: None, settings: Settings, key_pair: tuple[str, str]
) -> None:
    private, settings.SCALABLE_TOKEN_PUBLIC_KEY = key_pair
    token, other = (jwt.encode({"sub": "admin", "jti": each}, private, "RS256") for each in ("one", "other"))
    with pytest.raises(TokenNotFound):
        tokens.revoke_token(token_id="one", actor="test")
    with pytest.raises(InvalidName):
        tokens.revoke_token(token_id="one", role="a/b", actor="test")
    assert authenticate(token=token).superuser
    for _ in range(2):
        assert tokens.revoke_token(token_id="one", role="admin", actor="test").revoked_at_ms
    with pytest.raises(Unauthenticated, match="revoked"):
        authenticate(token=token)
    assert authenticate(token=other).superuser
    listed, total = tokens.list_tokens(limit=10)
    assert [(each.token_id, each.role) for each in listed] == [("one", "admin")]
    assert total == 1


def test_public_key_cannot_be_used_as_hmac_secret(settings: Settings, key_pair: tuple[str, str]) -> None:
    _, public = key_pair
    settings.SCALABLE_TOKEN_PUBLIC_KEY = public
    head = base64.urlsafe_b64encode(json.dumps({"alg": "HS256", "typ": "JWT"}).encode()).rstrip(b"=")
    body = base64.urlsafe_b64encode(json.dumps({"sub": "admin"}).encode()).rstrip(b"=")
    seal = hmac.digest(public.encode(), head + b"." + body, "sha256")
    forged = b".".join((head, body, base64.urlsafe_b64encode(seal).rstrip(b"="))).decode()
    with pytest.raises(Unauthenticated):
        authenticate(token=forged)


def test_superuser_roles_are_configurable(settings: Settings) -> None:
    settings.SCALABLE_SUPERUSER_ROLES = ["boss"]
    assert authenticate(token=mint_token(role="boss")).superuser
    assert not authenticate(token=mint_token(role="admin")).superuser


def test_invalid_role_name_is_rejected() -> None:
    with pytest.raises(InvalidName):
        mint_token(role="a/b")
