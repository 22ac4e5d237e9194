"""The continuation cursor for browsing. The client holds it, so the server keeps no state."""

import base64
import zlib
from typing import Annotated, Self

import msgspec

from scalable.domain.errors import InvalidParameter

MAX_DECODED_BYTES = 1024 * 1024


class BrowseCursor(msgspec.Struct, frozen=True, array_like=True):
    """A position in every segment that may have more messages.

    A segment without a position is finished if it existed at `epoch`, and unread otherwise. `filters` is a
    checksum of the filters, because the positions are meaningless with different ones.
    """

    timeline: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
    incarnation: int
    epoch: int
    filters: int
    backward: bool
    positions: dict[int, Annotated[int, msgspec.Meta(ge=0)]]

    def encode(self) -> str:
        return base64.urlsafe_b64encode(zlib.compress(msgspec.msgpack.encode(self))).decode().rstrip("=")

    @classmethod
    def decode(cls, text: str) -> Self:
        """Raises InvalidParameter."""
        try:
            packed = zlib.decompressobj().decompress(base64.urlsafe_b64decode(f"{text}=="), MAX_DECODED_BYTES)
            return msgspec.msgpack.decode(packed, type=cls)
        except (ValueError, RecursionError, zlib.error, msgspec.DecodeError) as error:
            raise invalid_cursor(text, "it is not a cursor from an earlier response") from error


def invalid_cursor(text: str, problem: str) -> InvalidParameter:
    return InvalidParameter(parameter="cursor", value=text[:100], problem=problem)
