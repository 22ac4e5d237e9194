"""Encrypt ids and cursors. A message's segment would let a reader test a guess of its hidden key."""

import base64
import struct
import zlib
from contextlib import suppress

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV
from django.conf import settings
from django.utils.crypto import salted_hmac

from scalable.domain.errors import InvalidParameter

MAX_PADDING_BYTES = 4_096
"""A URL has no room for the longest possible cursor of thousands of segments."""
_POSITION = struct.Struct(">QQ")


class Seals:
    """The same content always gives the same text, so a message keeps its id."""

    def __init__(self, incarnation: int) -> None:
        self._id_context = f"id of {incarnation}".encode()
        self._ciphers = [
            AESSIV(salted_hmac("scalable.masking", "", secret, algorithm="sha256").digest())
            for secret in (settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS)
        ]

    def seal_id(self, segment_id: int, offset: int) -> str:
        """It has no character that a shell, a spreadsheet or a double click would treat specially."""
        sealed = self._ciphers[0].encrypt(_POSITION.pack(segment_id, offset), [self._id_context])
        return base64.b32encode(sealed).decode().rstrip("=").lower()

    def open_id(self, text: str) -> tuple[int, int]:
        """Return the segment id and the offset. Raises InvalidParameter."""
        with suppress(ValueError):
            sealed = base64.b32decode(text + "=" * (-len(text) % 8), casefold=True)
            segment_id, offset = _POSITION.unpack(self._decrypt(sealed, self._id_context))
            return segment_id, offset
        raise InvalidParameter(parameter="id", value=text[:100], problem="it is no message id of this topic")

    def seal_cursor(self, cursor: object, *, max_bytes: int) -> str:
        """Pad the cursor to `max_bytes`, because its length would show how many segments it has passed."""
        packed = zlib.compress(msgspec.msgpack.encode(cursor))
        padding = bytes(-len(packed) % min(max_bytes, MAX_PADDING_BYTES))
        sealed = self._ciphers[0].encrypt(padding + packed, [b"cursor"])
        return base64.urlsafe_b64encode(sealed).decode().rstrip("=")

    def open_cursor[Shape](self, text: str, shape: type[Shape]) -> Shape:
        """Raises InvalidParameter."""
        with suppress(ValueError):
            padded = self._decrypt(base64.urlsafe_b64decode(f"{text}=="), b"cursor")
            return msgspec.msgpack.decode(zlib.decompress(padded.lstrip(b"\0")), type=shape)
        problem = "it is not a cursor from an earlier response"
        raise InvalidParameter(parameter="cursor", value=text[:100], problem=problem)

    def _decrypt(self, sealed: bytes, context: bytes) -> bytes:
        for cipher in self._ciphers:
            with suppress(InvalidTag):
                return cipher.decrypt(sealed, [context])
        raise ValueError("No key fits.")
