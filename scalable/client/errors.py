"""Errors that originate in the SDK rather than on the server."""

from typing import Any


class SerializationError(ValueError):
    """The producer's serializer could not encode a value. The message was not sent."""

    code = "serialization_failed"


class DeserializationError(ValueError):
    """The consumer's serializer could not decode a value. The consumer remains usable.

    Attributes:
        message: The message with its value as bytes. It stays in the subscription until you acknowledge
            it. The acknowledgement of a later message does not cover it, nor does `acknowledge_all`.
    """

    code = "deserialization_failed"

    def __init__(self, reason: str, message: Any = None) -> None:
        super().__init__(reason)
        self.message = message


class AcknowledgementOverdue(RuntimeError):
    """A stream consumer waits for messages while later ones wait for its acknowledgement.

    It remains usable. Acknowledge what you have received, and call `receive` again.
    """

    code = "acknowledgement_overdue"


class SendTimeout(TimeoutError):
    """The server did not confirm messages in time.

    Attributes:
        unconfirmed: How many messages the producer held without a receipt. They may still be stored.
    """

    code = "send_timeout"

    def __init__(self, reason: str, unconfirmed: int = 0) -> None:
        super().__init__(reason)
        self.unconfirmed = unconfirmed


class ShutdownTimeout(TimeoutError):
    """A worker stopped before all its handlers had returned. Their messages are redelivered."""

    code = "shutdown_timeout"


class HandlerStuck(RuntimeError):
    """A worker cannot continue, because handlers still run after their time limit. Restart the process."""

    code = "handler_stuck"


class UsedAfterFork(RuntimeError):
    """A child process used a client whose session belongs to the parent process."""

    code = "used_after_fork"


class UsedInAnotherLoop(RuntimeError):
    """An asyncio client was called outside the event loop in which it started. The call had no effect."""

    code = "used_in_another_loop"


class TransactionOutcomeUnknown(ConnectionError):
    """No node answered a commit or an abort. The request may still have taken effect.

    Attributes:
        transaction_id: The id to pass to `Admin.get_transaction`.
    """

    code = "transaction_outcome_unknown"

    def __init__(self, reason: str, transaction_id: str = "") -> None:
        super().__init__(reason)
        self.transaction_id = transaction_id
