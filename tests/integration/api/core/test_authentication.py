"""Bearer tokens and the permissions of built-in roles."""

import base64
import json
from types import SimpleNamespace

import jwt
import pytest
from django.conf import settings
from pytest_django.fixtures import Settings

from scalable.domain.access import GRANTABLE, Permission, Scope
from scalable.domain.errors import Forbidden, InvalidName, Unauthenticated
from scalable.services.access import identity, tokens
from scalable.services.access.authorization import authenticate, mint_token, require

pytestmark = pytest.mark.core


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
        (
            "admin",
            TOPIC,
            {
                *GRANTABLE,
                Permission.SUPERUSER,
                Permission.METRICS,
                Permission.TRANSACT,
                Permission.AUTHENTICATED,
            },
        ),
        (
            "admin",
            SAMPLES,
            {
                Permission.LOOKUP,
                Permission.SUPERUSER,
                Permission.METRICS,
                Permission.TRANSACT,
                Permission.AUTHENTICATED,
            },
        ),
        (
            "system",
            TOPIC,
            {
                Permission.LOOKUP,
                Permission.SYSTEM,
                Permission.METRICS,
                Permission.TRANSACT,
                Permission.AUTHENTICATED,
            },
        ),
        (
            "system",
            SAMPLES,
            {
                *GRANTABLE,
                Permission.SYSTEM,
                Permission.METRICS,
                Permission.TRANSACT,
                Permission.AUTHENTICATED,
            },
        ),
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
    return jwt.api_jws.encode(payload, jwt.Key.load(settings.SCALABLE_TOKEN_SECRET, "HS256"))


@pytest.mark.parametrize(
    "token",
    [
        pytest.param("", id="empty"),
        pytest.param("not a token", id="no-token"),
        pytest.param(_unsigned(), id="unsigned"),
        pytest.param(jwt.encode({"sub": "admin"}, jwt.Key.load("k" * 40, "HS256")), id="another-key"),
        pytest.param(jwt.encode({"sub": "admin"}, jwt.Key.load("k" * 64, "HS512")), id="another-algorithm"),
        pytest.param(
            lambda: jwt.encode({}, jwt.Key.load(settings.SCALABLE_TOKEN_SECRET, "HS256")), id="no-subject"
        ),
        pytest.param(
            lambda: jwt.encode({"sub": 7}, jwt.Key.load(settings.SCALABLE_TOKEN_SECRET, "HS256")),
            id="odd-subject",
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
    monkeypatch.setattr(identity, "time", SimpleNamespace(time=lambda: expires_at))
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


def test_token_secret_is_rotated_with_an_overlap(settings: Settings) -> None:
    old_secret, new_secret = settings.SCALABLE_TOKEN_SECRET, "the next secret, which is longer than 32 bytes"
    old = mint_token(role="admin")
    settings.SCALABLE_TOKEN_SECRET, settings.SCALABLE_TOKEN_SECRET_FALLBACK = new_secret, old_secret
    new = mint_token(role="admin")
    assert authenticate(token=old).superuser
    with pytest.raises(Unauthenticated, match="signature"):
        authenticate(token=jwt.encode({"sub": "admin"}, jwt.Key.load("k" * 40, "HS256")))
    settings.SCALABLE_TOKEN_SECRET_FALLBACK = ""
    assert authenticate(token=new).superuser
    with pytest.raises(Unauthenticated, match="signature"):
        authenticate(token=old)


def test_superuser_roles_are_configurable(settings: Settings) -> None:
    settings.SCALABLE_SUPERUSER_ROLES = ["boss"]
    assert authenticate(token=mint_token(role="boss")).superuser
    assert not authenticate(token=mint_token(role="admin")).superuser


def test_invalid_role_name_is_rejected() -> None:
    with pytest.raises(InvalidName):
        mint_token(role="a/b")
