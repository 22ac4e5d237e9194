"""Errors in the frames and the handshake of a connection."""

from scalable.domain.errors.base import InvalidRequest, TooLarge


class FrameInvalid(InvalidRequest):
    code = "frame_invalid"
    message_template = "Invalid frame: {problem}."
    hint_template = "See the WebSocket protocol reference."
    problem: str


class FrameTooLarge(TooLarge):
    code = "frame_too_large"
    message_template = "The frame size of {size_bytes} bytes exceeds the limit of {limit_bytes}."
    hint_template = "Send smaller batches."
    size_bytes: int
    limit_bytes: int


class FrameUnknownType(InvalidRequest):
    code = "frame_unknown_type"
    message_template = "Unknown frame type for this endpoint: {problem}."
    hint_template = "Check the WebSocket URL and the protocol version in the hello frame."
    problem: str


class ProtocolUnsupported(InvalidRequest):
    code = "protocol_unsupported"
    close_code = 4426
    message_template = "Protocol version {version} is not supported."
    hint_template = "Supported versions: {supported}. Install the SDK of the server's version."
    version: int
    supported: list[int]


class WebSocketRequired(InvalidRequest):
    code = "websocket_required"
    http_status = 426
    # The message names the cause, because a traceback does not show the hint.
    message_template = (
        "The request reached the node without a WebSocket upgrade. A proxy has probably dropped the upgrade."
    )
    hint_template = "Configure the proxy to use HTTP/1.1 and to forward the Upgrade and Connection headers."


class ServerTooOld(InvalidRequest):
    code = "server_too_old"
    message_template = "The server has version {version}, but this client needs {oldest_version} or later."
    hint_template = "Upgrade the servers before the clients."
    version: str
    oldest_version: str


class HelloMissing(InvalidRequest):
    code = "hello_missing"
    close_code = 4425
    message_template = "The first frame must be a hello frame, sent within {limit_seconds} seconds."
    hint_template = "Send the hello frame as soon as the socket is open."
    limit_seconds: float


class FeatureUnsupported(InvalidRequest):
    """A Pulsar client has asked for something that only Apache Pulsar has."""

    code = "feature_unsupported"
    message_template = "Not supported: {feature}."
    hint_template = "{remedy}"
    feature: str
    remedy: str
