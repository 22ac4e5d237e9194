"""Base classes and JSON encoding for control frames.

The server rejects unknown fields, because ignoring one could change the meaning of a request. Clients
ignore unknown fields, so that a newer server can add some.
"""

from typing import Annotated

import msgspec

from scalable.domain.errors import FrameInvalid, FrameUnknownType

MAX_BIGINT = 2**63 - 1

Number = Annotated[int, msgspec.Meta(ge=0, le=MAX_BIGINT)]


class Frame(msgspec.Struct, forbid_unknown_fields=True, tag_field="type", frozen=True, kw_only=True):
    """Base class for control frames. Client frames inherit from it directly and reject unknown fields."""


class ServerSent(Frame, forbid_unknown_fields=False, frozen=True):
    """Base class for control frames sent by the server. Unknown fields are ignored."""


_encoder = msgspec.json.Encoder()


def encode(frame: msgspec.Struct) -> str:
    """Encode a control frame, or a part of one, as JSON."""
    return _encoder.encode(frame).decode()


def decoder(union: object) -> "msgspec.json.Decoder[Frame]":
    """Build a decoder that accepts only the frame types in `union`."""
    return msgspec.json.Decoder(union)


def decode(frame_decoder: "msgspec.json.Decoder[Frame]", text: str | bytes) -> Frame:
    """Decode a control frame, or raise FrameUnknownType or FrameInvalid."""
    try:
        return frame_decoder.decode(text)
    except msgspec.ValidationError as error:
        if "Invalid value" in str(error) and "$.type" in str(error):
            raise FrameUnknownType(problem=str(error)) from error
        raise FrameInvalid(problem=str(error)) from error
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise FrameInvalid(problem=str(error)) from error
