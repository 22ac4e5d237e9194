"""Keep untrusted text from controlling a terminal. Files and pipes get the text as it is."""

import io
import json
import re
import unicodedata
from typing import IO, cast

# Line ends and tabs stay. So do joiners, because emoji and several scripts need them.
_UNUSUAL = re.compile(r"(?!\r\n)[^ -~\n\t\u200c\u200d]")
_INVISIBLE_CATEGORIES = frozenset({"Cc", "Cf", "Zl", "Zp"})


def escape_for(stream: IO[str], text: str) -> str:
    """On a terminal, replace control and formatting characters with JSON escapes, so JSON stays valid."""
    if text.isprintable() or not stream.isatty():
        return text
    return _UNUSUAL.sub(_escape, text)


def _escape(match: re.Match[str]) -> str:
    is_invisible = unicodedata.category(match[0]) in _INVISIBLE_CATEGORIES
    return json.dumps(match[0])[1:-1] if is_invisible else match[0]


def escaping(stream: IO[str]) -> IO[str]:
    """Return a stream that applies `escape_for` to everything written."""
    return cast(IO[str], _EscapingWriter(stream)) if stream.isatty() else stream


class _EscapingWriter(io.TextIOBase):
    def __init__(self, stream: IO[str]) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        self._stream.write(escape_for(self._stream, text))
        return len(text)

    def flush(self) -> None:
        self._stream.flush()
