"""Get a file's content: expand gzip, and refuse the other formats that are not text."""

import re
import zlib
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from typing import Protocol, runtime_checkable

from scalable.wire.files.messages import BadInput, ExpandsTooFar

CHUNK_BYTES = 64 * 1024
SIGNATURE_BYTES = 10
GZIP_SIGNATURE = b"\x1f\x8b"
GZIP_WINDOW_BITS = 16 + zlib.MAX_WBITS

_SAVE = "Save it as CSV"
_UNPACK = "Unpack it first"
_CONVERT = "Convert it to CSV or JSON Lines"
OTHER_FORMATS = {
    rb"PK\x03\x04.{26}mimetypeapplication/vnd\.oasis": f"an OpenDocument workbook. {_SAVE}",
    rb"PK\x03\x04.*(xl/|\[Content_Types\]\.xml)": f"an Excel workbook or another Office file. {_SAVE}",
    rb"\xd0\xcf\x11\xe0": f"an Excel workbook or another Office file. {_SAVE}",
    rb"PK(\x03\x04|\x05\x06)": f"a ZIP archive. {_UNPACK}",
    rb".{257}ustar(\x0000|  \x00)": f"a tar archive. {_UNPACK}",
    rb"7z\xbc\xaf": f"a 7z archive. {_UNPACK}",
    rb"Rar!\x1a\x07": f"a RAR archive. {_UNPACK}",
    rb"BZh[1-9]1AY&SY": f"compressed with bzip2. {_UNPACK}",
    rb"\xfd7zXZ": f"compressed with xz. {_UNPACK}",
    rb"\x28\xb5\x2f\xfd": f"compressed with Zstandard. {_UNPACK}",
    rb"\x04\x22\x4d\x18": f"compressed with LZ4. {_UNPACK}",
    rb"\x1f\x8b": f"compressed with gzip twice. {_UNPACK}",
    rb"PAR1\x15": f"a Parquet file. {_CONVERT}",
    rb"Obj\x01": f"an Avro container file. {_CONVERT}",
    rb"SQLite format 3\x00": f"a SQLite database. {_CONVERT}",
}


class Stream(Protocol):
    def read(self, size: int, /) -> bytes: ...


@runtime_checkable
class SeekableStream(Stream, Protocol):
    def seekable(self) -> bool: ...

    def seek(self, position: int, /) -> int: ...

    def tell(self) -> int: ...


def find_seekable(stream: Stream) -> SeekableStream | None:
    return stream if isinstance(stream, SeekableStream) and stream.seekable() else None


def read_content(
    stream: Stream, *, max_bytes: int | None = None, on_read: Callable[[int], None] | None = None
) -> Iterator[bytes]:
    """Yield the content in chunks as it arrives. The first has any signature or byte order mark in full.

    Running through the chunks is a quick way to check a file against `max_bytes`. Raises BadInput.
    """
    # On a pipe, `read` would wait for a full chunk.
    read = getattr(stream, "read1", stream.read)
    chunks: Iterator[bytes] = iter(partial(read, CHUNK_BYTES), b"")

    head = _read_head(chunks)
    if head.startswith(GZIP_SIGNATURE):
        chunks = _expand(chain([head], chunks))
        head = _read_head(chunks)

    for signature, description in OTHER_FORMATS.items():
        if re.match(signature, head, re.DOTALL):
            raise BadInput(None, f"is {description}")

    size_bytes = 0
    for chunk in chain([head], chunks):
        size_bytes += len(chunk)
        if max_bytes is not None and size_bytes > max_bytes:
            raise ExpandsTooFar(max_bytes)
        if on_read:
            on_read(size_bytes)
        yield chunk


def _read_head(chunks: Iterator[bytes]) -> bytes:
    head = b""
    for chunk in chunks:
        head += chunk
        if len(head) >= SIGNATURE_BYTES or b"\n" in head:  # A short line on a pipe must not wait.
            break
    return head


def _expand(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Unlike `gzip.GzipFile`, this takes short reads, and loops over no header or padding byte by byte."""
    member = zlib.decompressobj(GZIP_WINDOW_BITS)
    for chunk in chunks:
        pending = chunk
        while True:
            if member.eof:  # Files that were joined with `cat` have several members.
                pending = pending.lstrip(b"\0")
                if not pending:
                    break
                member = zlib.decompressobj(GZIP_WINDOW_BITS)

            try:
                expanded = member.decompress(pending, CHUNK_BYTES)
            except zlib.error as error:
                raise BadInput(None, "is a damaged gzip file") from error

            pending = member.unused_data if member.eof else member.unconsumed_tail
            if expanded:
                yield expanded
            elif not pending:
                break

    if not member.eof:
        raise BadInput(None, "is a gzip file whose end is missing")
