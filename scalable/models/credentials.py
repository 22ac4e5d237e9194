"""A model field for credentials that the server presents to other systems."""

import base64
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from cryptography.fernet import Fernet, InvalidToken, MultiFernet
from django.conf import settings
from django.db import models
from django.utils.crypto import salted_hmac

from scalable.domain.errors import CredentialUnreadable, SecretKeyRequired


@dataclass(frozen=True, slots=True)
class Credential:
    """An encrypted secret. Only `reveal` decrypts it, so a row can be loaded and replaced without the key."""

    ciphertext: str = field(repr=False)

    @classmethod
    def encrypt(cls, secret: str) -> Credential:
        """Encrypt with the current secret key. Raises SecretKeyRequired if that key is a random one."""
        if not settings.SCALABLE_SECRET_KEY_CONFIGURED:
            raise SecretKeyRequired
        return cls(_cipher().encrypt(secret.encode()).decode())

    def reveal(self) -> str:
        """Decrypt with the current or the fallback secret key, or raise CredentialUnreadable."""
        try:
            return _cipher().decrypt(self.ciphertext).decode()
        except InvalidToken:
            raise CredentialUnreadable from None


if TYPE_CHECKING:
    _Field = models.Field[Credential, Credential]
else:
    _Field = models.Field


class CredentialField(_Field):
    """A text column that holds a `Credential`. It rejects plain strings."""

    empty_strings_allowed = False

    def get_internal_type(self) -> str:
        return "TextField"

    def from_db_value(self, value: str | None, *_: object) -> Credential | None:
        return None if value is None else Credential(value)

    def get_prep_value(self, value: Any) -> str | None:
        return None if value is None else value.ciphertext


def _cipher() -> MultiFernet:
    keys = (
        salted_hmac("scalable.credentials", "", secret, algorithm="sha256").digest()
        for secret in (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS)
    )
    return MultiFernet(Fernet(base64.urlsafe_b64encode(key)) for key in keys)
