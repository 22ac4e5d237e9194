"""Give each input message a sequence id, from which `--resume` can tell whether it has the same input again.

An id consists of the message's position in the input, and a checksum of the input up to that message. The
server returns a producer name's highest id, which thus describes everything that was stored under that name,
even after retention has deleted the messages.
"""

import pickle
import zlib
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime, timedelta
from tempfile import TemporaryFile
from typing import IO

import click
from msgspec.structs import replace

from scalable.cli.exit_codes import USAGE
from scalable.wire.files.messages import InputMessage

CHECKSUM_BITS = 20
"""The ids of a batch may differ by 32 bits, so more bits would make the batches small."""
FIRST_SEQUENCE = 2**52
"""Far above the ids that a producer assigns itself, and still exact in JavaScript."""
EPOCH = datetime.fromtimestamp(0, UTC)


class InputDiffers(click.ClickException):
    exit_code = USAGE

    def __init__(self, problem: str) -> None:
        super().__init__(f"Nothing was sent, because {problem}. Use a new --name for another input.")


def get_sequence(message: InputMessage, repetition: int) -> int:
    """Return the id of one repetition of a message from `check_resumed`. Its record has that of the first."""
    return message.record.sequence + (repetition << CHECKSUM_BITS)


def get_delivery_time(message: InputMessage) -> datetime | None:
    if not message.deliver_at_ms:
        return None
    # The extra half millisecond keeps the producer's conversion from rounding down.
    return EPOCH + timedelta(milliseconds=message.deliver_at_ms, microseconds=500)


def check_resumed(
    messages: Iterable[InputMessage],
    *,
    repeat: int,
    get_last_sequence: Callable[[], int],
    open_file: Callable[[IO[bytes]], IO[bytes]],
) -> Iterator[InputMessage]:
    """Yield the messages with their sequence ids, but none before the stored part has proved to be the same.

    That part must be sent again, because a crash can leave gaps in it. Meanwhile it waits in a temporary
    file, which is read through `open_file`. Raises InputDiffers.
    """
    remaining = _with_sequences(messages, repeat)
    last_sequence = get_last_sequence()

    if last_sequence >= 0:
        with TemporaryFile() as spool:
            count = _spool_stored(remaining, spool, last_sequence, repeat)
            spool.flush()
            spool.raw.seek(0)

            reader = open_file(spool)
            for _ in range(count):
                yield pickle.load(reader)

    yield from remaining


def _with_sequences(messages: Iterable[InputMessage], repeat: int) -> Iterator[InputMessage]:
    checksum = repeat
    for message in messages:
        record = message.record
        properties = sorted(record.properties.items())
        size = None if record.value is None else len(record.value)
        deliver_at = str(get_delivery_time(message))
        labels = message.line, record.key, size, properties, record.event_time_ms, deliver_at

        checksum = zlib.crc32(ascii(labels).encode(), checksum)
        checksum = zlib.crc32(record.value or b"", checksum)

        position = (message.line - 1) * repeat
        sequence = FIRST_SEQUENCE + (position << CHECKSUM_BITS) + checksum % (1 << CHECKSUM_BITS)
        message.record = replace(record, sequence=sequence)
        yield message


def _spool_stored(messages: Iterator[InputMessage], spool: IO[bytes], last_sequence: int, repeat: int) -> int:
    """Write the messages up to the last stored one to a file, and return their number."""
    if last_sequence < FIRST_SEQUENCE:
        raise InputDiffers("this name was used without --resume, or by a version that kept no checksum")
    last_position = (last_sequence - FIRST_SEQUENCE) >> CHECKSUM_BITS

    for count, message in enumerate(messages, start=1):
        pickle.dump(message, spool)
        repetition = last_position - (message.line - 1) * repeat
        if repetition < repeat:
            if repetition >= 0 and get_sequence(message, repetition) == last_sequence:
                return count
            raise InputDiffers(
                f"the input up to {message.unit} {message.line} is not what this name has stored"
            )

    raise InputDiffers("the input is shorter than what this name has stored")
