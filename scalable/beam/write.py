"""The write transform."""

from typing import Any

import apache_beam as beam

from scalable.client import OutgoingMessage, Producer
from scalable.client.credentials import Token
from scalable.client.names import resolve_topic

BATCH_MESSAGES = 5_000
BATCH_BYTES = 4 * 1024 * 1024


class WriteToTopic(beam.PTransform):
    """Publishes `OutgoingMessage` elements or (key, value) pairs at least once, in no particular order.

    A bundle ends only when its messages are stored. If one cannot be, it fails with the producer's error.

    Args:
        topic: The topic name.
        url: As in `ReadFromTopic`.
        token: As in `ReadFromTopic`.
    """

    def __init__(self, topic: str, *, url: str | None = None, token: Token | None = None) -> None:
        super().__init__()
        self._write = _Write(url, str(resolve_topic(topic)), token)

    def expand(self, messages: Any) -> Any:
        return messages | beam.ParDo(self._write)


class _Write(beam.DoFn):
    def __init__(self, url: str | None, topic: str, token: Token | None) -> None:
        self._target = url, topic, token
        self._producer: Producer | None = None

    def start_bundle(self) -> None:
        self._messages: list[OutgoingMessage[Any]] = []
        self._size_bytes = 0

    def process(self, element: Any) -> None:
        if isinstance(element, tuple) and len(element) == 2:
            element = OutgoingMessage(*element)
        if not (isinstance(element, OutgoingMessage) and isinstance(element.value, bytes | str | None)):
            raise TypeError(
                "WriteToTopic takes an OutgoingMessage or a (key, value) pair, with bytes or text."
            )
        self._messages.append(element)
        self._size_bytes += len(element.value or b"")
        if len(self._messages) >= BATCH_MESSAGES or self._size_bytes >= BATCH_BYTES:
            self._send()

    def finish_bundle(self) -> None:
        if self._messages:
            self._send()

    def teardown(self) -> None:
        if self._producer is not None:
            self._producer.close()

    def _send(self) -> None:
        if self._producer is None:
            self._producer = Producer(*self._target)
        self._producer.send_batch(self._messages)
        self._messages, self._size_bytes = [], 0
