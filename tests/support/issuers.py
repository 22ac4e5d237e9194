"""Sign external tokens with any claims, including those that a real provider would never issue."""

import itertools
import time
from functools import cache
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from jwt.algorithms import RSAAlgorithm

from scalable.services.access.provider import KeySet, provider

PROVIDER, ISSUER, AUDIENCE = "https://provider.example", "https://issuer.example", "topics"
_numbers = itertools.count()


@cache
def private_key(name: str) -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(public_exponent=65537, key_size=2048)


def public_jwk(name: str) -> dict[str, Any]:
    return {**RSAAlgorithm.to_jwk(private_key(name).public_key(), as_dict=True), "kid": name}


def trust(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    pem = private_key("issuer").public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    settings.SCALABLE_TOKEN_PUBLIC_KEY = pem.decode()
    settings.SCALABLE_TOKEN_ISSUER, settings.SCALABLE_OIDC_ISSUER = ISSUER, PROVIDER
    settings.SCALABLE_TOKEN_AUDIENCE = settings.SCALABLE_OIDC_AUDIENCE = AUDIENCE
    monkeypatch.setattr(provider, "keys", KeySet([public_jwk("provider")]))
    monkeypatch.setattr(provider, "is_reachable", True)


def provider_token(sub: object = "ada", *, key: str = "provider", **claims: object) -> str:
    """Return a token like the identity provider's. A claim that is None is left out."""
    return _sign(key, {"iss": PROVIDER, "sub": sub, **claims})


def issuer_token(sub: object = "worker", *, key: str = "issuer", **claims: object) -> str:
    """Like `provider_token`, for the issuer whose key is SCALABLE_TOKEN_PUBLIC_KEY."""
    return _sign(key, {"iss": ISSUER, "sub": sub, **claims})


def _sign(key: str, claims: dict[str, object]) -> str:
    merged = {"aud": AUDIENCE, "exp": time.time() + 3_600, "jti": f"external-{next(_numbers)}", **claims}
    payload = {name: value for name, value in merged.items() if value is not None}
    return jwt.encode(payload, jwt.Key.load(private_key(key), "RS256"), headers={"kid": key})
