"""Verify tokens and read client certificates. Nothing here waits for the database or the network."""

import time
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple

import jwt
from cryptography import x509
from cryptography.x509.oid import NameOID
from django.conf import settings

from scalable.domain.access import (
    ADMIN_ROLE,
    SYSTEM_ROLE,
    find_username,
    reject_workers_role,
    user_role,
    validate_mapped_role,
)
from scalable.domain.errors import InvalidName, ProviderUnavailable, Unauthenticated
from scalable.domain.identity import ExternalName, MappingKind, external_username, is_external_name
from scalable.domain.names import validate_part
from scalable.services.access import token_use
from scalable.services.access.provider import KeySet, provider

LOCAL_ALGORITHM = "HS256"
PUBLIC_KEY_ALGORITHM = "RS256"
MAX_CACHED = 1_024
MAX_GROUPS = 1_000
MAX_SUBJECT_LENGTH = 255
CLOCK_SKEW_SECONDS = 60
"""How far an issuer's clock may be ahead. The expiry gets no such allowance."""


@dataclass(frozen=True, slots=True)
class Claims:
    """What a credential proves. `role` is empty if only a mapping of `names` can give the caller one."""

    role: str
    names: frozenset[ExternalName] = frozenset()
    token_id: str = ""
    expires_at_seconds: float | None = None
    issued_at_seconds: float | None = None


def _check_expiry(claims: Claims, credential: str) -> Claims:
    if claims.expires_at_seconds is not None and int(claims.expires_at_seconds) <= time.time():
        token_use.refused.note(claims.token_id, claims.role)
        raise Unauthenticated(problem=f"the {credential} has expired")
    return claims


# Tokens


class UnknownKeyError(Exception):
    """A token names a key that the provider did not have at the last download."""


class _Trust(NamedTuple):
    """The keys and roles that a verified token depends on. A change makes every token miss the cache."""

    secret: str
    fallback_secret: str
    public_key: str
    provider_keys: KeySet
    access_token_issuer: str
    superuser_roles: tuple[str, ...]


def read_token(token: str) -> Claims:
    """Verify a token's signature, issuer, audience and expiry. This does not check for revocation.

    Raises Unauthenticated, or ProviderUnavailable if the token's key could not be downloaded.
    """
    try:
        return _check_expiry(_verify(token, _current_trust()), "token")
    except UnknownKeyError:
        if not provider.is_reachable:
            raise ProviderUnavailable from None
        raise Unauthenticated(problem="the identity provider has no key for the token's signature") from None


def needs_provider_keys(token: str) -> bool:
    """Return whether `provider.refresh` could make this token valid."""
    if not settings.SCALABLE_OIDC_ISSUER:
        return False

    try:
        _verify(token, _current_trust())
    except (UnknownKeyError, Unauthenticated) as error:
        return isinstance(error, UnknownKeyError)
    return False


def _current_trust() -> _Trust:
    return _Trust(
        settings.SCALABLE_TOKEN_SECRET,
        settings.SCALABLE_TOKEN_SECRET_FALLBACK,
        settings.SCALABLE_TOKEN_PUBLIC_KEY,
        provider.keys,
        provider.metadata.access_token_issuer if provider.metadata else "",
        tuple(settings.SCALABLE_SUPERUSER_ROLES),
    )


@lru_cache(maxsize=MAX_CACHED)
def _verify(token: str, trust: _Trust) -> Claims:
    """Return a token's claims. A rejection is not cached, so forged tokens cannot evict the valid ones.

    Each kind of token has its own keys and algorithms, which prevents algorithm confusion attacks.
    """
    try:
        unverified = jwt.decode_complete(token, options={"verify_signature": False})
        algorithm = unverified["header"].get("alg")
        issuer = unverified["payload"].get("iss")
        if algorithm == LOCAL_ALGORITHM:
            return _verify_local(token, trust)

        if _is_provider(issuer, trust):
            payload = decode_from_provider(
                token, trust.provider_keys, issuer=issuer, audience=settings.SCALABLE_OIDC_AUDIENCE
            )
            if _is_id_token(unverified["header"], payload):
                raise Unauthenticated(problem="the token is an ID token; send the provider's access token")
            role = user_role(read_username(payload))
            return _token_claims(payload, role, group_names(read_groups(payload) or []))

        if algorithm == PUBLIC_KEY_ALGORITHM and trust.public_key:
            return _verify_with_public_key(token, trust)
        if issuer and settings.SCALABLE_OIDC_ISSUER and not trust.provider_keys:
            raise UnknownKeyError  # The first download may show that it is the `access_token_issuer`.
        raise Unauthenticated(problem="the token's issuer or algorithm is not accepted")
    except jwt.ExpiredSignatureError as error:
        raise Unauthenticated(problem="the token has expired") from error
    except jwt.InvalidSignatureError as error:
        raise Unauthenticated(problem="the token signature is invalid") from error
    except (jwt.InvalidAudienceError, jwt.InvalidIssuerError) as error:
        raise Unauthenticated(problem=f"the token is not meant for this server ({error})") from error
    except (jwt.InvalidTokenError, OverflowError, TypeError, UnicodeError) as error:
        raise Unauthenticated(problem=f"the token is malformed ({error})") from error


def _is_provider(issuer: object, trust: _Trust) -> bool:
    if not issuer:
        return False
    # An issuer that is configured with its own public key keeps that key and its roles.
    is_second_name = issuer == trust.access_token_issuer and issuer != settings.SCALABLE_TOKEN_ISSUER
    return issuer == settings.SCALABLE_OIDC_ISSUER or is_second_name


def _verify_local(token: str, trust: _Trust) -> Claims:
    def decode(secret: str) -> dict[str, Any]:
        key = jwt.Key.load(secret, LOCAL_ALGORITHM)
        try:
            return jwt.decode(token, key, options={"require": ["sub"]}, leeway=CLOCK_SKEW_SECONDS)
        except jwt.ExpiredSignatureError:
            # `_check_expiry` refuses the token, and needs its claims to note which one it was.
            return jwt.decode(token, key, options={"verify_exp": False}, leeway=CLOCK_SKEW_SECONDS)

    try:
        payload = decode(trust.secret)
    except jwt.InvalidSignatureError:
        if not trust.fallback_secret:
            raise
        payload = decode(trust.fallback_secret)

    try:
        return _token_claims(payload, reject_workers_role(validate_part(payload["sub"], "role")))
    except InvalidName as error:
        raise Unauthenticated(problem="the token's 'sub' claim is not a valid role name") from error


def _verify_with_public_key(token: str, trust: _Trust) -> Claims:
    """The role claim is the role, unless it names a built-in role or a user. Those need a mapping."""
    payload = jwt.decode(
        token,
        jwt.Key.load(trust.public_key, PUBLIC_KEY_ALGORITHM),
        options={"require": ["exp"]},
        issuer=settings.SCALABLE_TOKEN_ISSUER or None,
        audience=settings.SCALABLE_TOKEN_AUDIENCE or None,
        leeway=CLOCK_SKEW_SECONDS,
    )

    name = _read_name(payload, settings.SCALABLE_TOKEN_ROLE_CLAIM)
    try:
        role = "" if name in {ADMIN_ROLE, SYSTEM_ROLE, *trust.superuser_roles} else validate_mapped_role(name)
    except InvalidName:
        role = ""
    return _token_claims(payload, role, frozenset({(MappingKind.TOKEN, name)}))


def _token_claims(
    payload: Mapping[str, Any], role: str, names: frozenset[ExternalName] = frozenset()
) -> Claims:
    expiry = payload.get("exp")
    token_id = str(payload.get("jti", ""))
    if not token_id.isprintable():  # The database could not store its revocation.
        raise Unauthenticated(problem="the token's 'jti' claim has a control character")
    return Claims(
        role,
        names,
        token_id=token_id,
        expires_at_seconds=None if expiry is None else float(expiry),
        issued_at_seconds=float(payload.get("iat", 0)) if find_username(role) else None,
    )


# The identity provider's claims


def decode_from_provider(token: str, keys: KeySet, *, issuer: str, audience: str) -> dict[str, Any]:
    """Verify an access token or an ID token. Raises UnknownKeyError or PyJWT's InvalidTokenError."""
    header = jwt.get_unverified_header(token)
    key = keys.find(header)
    if key is None:
        raise UnknownKeyError
    return jwt.decode(
        token,
        jwt.Key.load(key.public_key, header["alg"]),
        key.algorithms,
        {"require": ["exp"]},
        issuer=issuer,
        audience=audience,
        leeway=CLOCK_SKEW_SECONDS,
    )


def _is_id_token(header: Mapping[str, Any], payload: Mapping[str, Any]) -> bool:
    """An ID token only proves a login to the console, but by default it has the same audience as the API.

    No standard claim marks one. Keycloak states the type in `typ`, and Cognito in `token_use`.
    """
    type_claims = header.get("typ"), payload.get("typ"), payload.get("token_use")
    stated_types = {str(claim).lower() for claim in type_claims}
    if "id" in stated_types:
        return True
    if stated_types & {"at+jwt", "application/at+jwt", "bearer", "access"}:
        return False

    shares_audience = settings.SCALABLE_OIDC_AUDIENCE == settings.SCALABLE_OIDC_CLIENT_ID
    has_id_token_claim = not {"nonce", "at_hash", "c_hash"}.isdisjoint(payload)
    return shares_audience and has_id_token_claim


def read_username(payload: Mapping[str, Any]) -> str:
    """Return the username under which the provider's user is known here. Raises Unauthenticated."""
    claim = settings.SCALABLE_OIDC_USER_CLAIM
    if claim == "email" and payload.get("email_verified") is not True:
        raise Unauthenticated(problem="the identity provider has not verified the email address")

    # A `sub` can be any ASCII text, also with control characters (OpenID Connect Core, section 2).
    name = find_claim(payload, claim)
    is_subject = isinstance(name, str) and name.isascii() and 0 < len(name) <= MAX_SUBJECT_LENGTH
    return external_username(name if is_subject else _read_name(payload, claim))


def read_groups(payload: Mapping[str, Any]) -> list[str] | None:
    """Return the groups that a mapping could name, in order. Raises Unauthenticated.

    A missing claim means no groups. The result is None if the provider says that it has left them out.
    """
    claim = settings.SCALABLE_OIDC_GROUPS_CLAIM
    value = find_claim(payload, claim)
    if value is None and _is_left_out(payload, claim):
        return None
    groups = [value] if isinstance(value, str) else value or []

    if not isinstance(groups, list) or len(groups) > MAX_GROUPS:
        raise Unauthenticated(
            problem=f"the token's '{claim}' claim is not a list of at most {MAX_GROUPS} groups"
        )
    return sorted(set(filter(is_external_name, groups)))


def _is_left_out(payload: Mapping[str, Any], claim: str) -> bool:
    """Entra ID has two markers for groups that do not fit into a token.

    `_claim_names` lists the claims that are available elsewhere (OpenID Connect Core, section 5.6.2).
    """
    elsewhere = payload.get("_claim_names")
    if isinstance(elsewhere, Mapping) and claim in elsewhere:
        return True
    return claim == "groups" and payload.get("hasgroups") in (True, "true")


def group_names(groups: list[str]) -> frozenset[ExternalName]:
    return frozenset((MappingKind.GROUP, group) for group in groups)


def find_claim(payload: Mapping[str, Any], name: str) -> Any:
    """Return a claim or None. If no claim has the whole name, its dots lead into nested objects."""
    if name in payload:
        return payload[name]
    value: Any = payload
    for part in name.split("."):
        value = value.get(part) if isinstance(value, Mapping) else None
    return value


def _read_name(payload: Mapping[str, Any], claim: str) -> str:
    name = find_claim(payload, claim)
    if not is_external_name(name):
        raise Unauthenticated(problem=f"the token's '{claim}' claim is missing or is not a name")
    return str(name)


# Client certificates

ATTRIBUTE_NAMES = {NameOID.EMAIL_ADDRESS: "emailAddress", NameOID.SERIAL_NUMBER: "serialNumber"}
"""RFC 4514 has no names for these common attributes, so use OpenSSL's."""


def read_certificate(certificate: bytes) -> Claims:
    """Read a DER certificate that a TLS handshake has verified. Raises Unauthenticated.

    A connection can outlive its certificate, so the expiry is checked on every use.
    """
    return _check_expiry(_parse_certificate(certificate), "client certificate")


@lru_cache(maxsize=MAX_CACHED)
def _parse_certificate(certificate: bytes) -> Claims:
    try:
        parsed = x509.load_der_x509_certificate(certificate)
        name = (MappingKind.CERTIFICATE, parsed.subject.rfc4514_string(ATTRIBUTE_NAMES))
    except (ValueError, x509.InvalidVersion) as error:
        raise Unauthenticated(problem="the client certificate is malformed") from error
    return Claims("", frozenset({name}), expires_at_seconds=parsed.not_valid_after_utc.timestamp())


def normalize_subject(text: str) -> str:
    """Spell a certificate's subject as `read_certificate` does. Raises InvalidName."""
    attributes = {name: oid for oid, name in ATTRIBUTE_NAMES.items()}
    try:
        return x509.Name.from_rfc4514_string(text, attributes).rfc4514_string(ATTRIBUTE_NAMES)
    except ValueError as error:
        problem = "it is not a certificate subject like CN=orders,O=Acme"
        raise InvalidName(field="name", value=text, problem=problem) from error
