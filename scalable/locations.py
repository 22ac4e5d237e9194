"""Open the locations that Spark also uses: local paths and `s3://` or `s3a://` URIs.

Spark opens a location with Hadoop, and Python opens it with PyArrow. Both take the store's address and
credentials from the standard `AWS_` variables. PyArrow is large and optional, so it is imported on first use.
"""

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING
from uuid import uuid4

if TYPE_CHECKING:
    from pyarrow.fs import FileSystem

STORAGE_SETTING = "SCALABLE_SPARK_STORAGE"
CHECKPOINT = "load-report/checkpoint"
HISTORY = "load-report/history"
STAGING = "staging"
"""The folder in each generation of the checkpoint where new files wait to be moved to the history."""
RESULTS = "results"
USAGE = "usage"
CONNECT_TIMEOUT_SECONDS = 3
SILENCE_TIMEOUT_SECONDS = 15
_S3_STORAGE = re.compile(r"s3a?://([a-z0-9][a-z0-9.-]+(?:/[\w=-][\w.=-]*)*)/?")


def storage_location(environment: Mapping[str, str]) -> str:
    """Return the storage of the Spark jobs, in a form that Hadoop accepts. Raises ValueError."""
    data_directory = environment.get("SCALABLE_DATA_DIR") or ".data"
    text = environment.get(STORAGE_SETTING) or f"{data_directory}/spark"
    if match := _S3_STORAGE.fullmatch(text):
        return f"s3a://{match[1]}"

    if re.match(r"\w+:", text):  # The message omits the value, which may contain a secret.
        raise ValueError(
            f"{STORAGE_SETTING} must be a folder or s3://BUCKET/PREFIX, without credentials or options."
        )
    return str(Path(text).resolve())


def is_s3(location: str) -> bool:
    return location.startswith(("s3://", "s3a://"))


def s3_endpoint() -> str | None:
    """Return the URL of the store, or None for Amazon S3."""
    return os.environ.get("AWS_ENDPOINT_URL") or None


def s3_region() -> str:
    return os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION") or "us-east-1"


def resolve_location(location: str) -> tuple[FileSystem, str]:
    """Return the file system and the path of a location. Raises OSError, like the functions below."""
    if find_spec("pyarrow") is None:
        raise OSError("Spark's files need PyArrow. Install the `spark` extra.")
    from pyarrow import ArrowException, fs

    try:
        if is_s3(location):
            _, _, bucket_and_key = location.partition("://")
            return _connect(s3_endpoint(), s3_region()), bucket_and_key.rstrip("/")
        if re.match(r"\w+:/", location):
            files, path = fs.FileSystem.from_uri(location)
            return files, path
    except ArrowException as error:
        raise OSError(str(error)) from None
    return fs.LocalFileSystem(), location


@lru_cache(maxsize=1)
def _connect(endpoint: str | None, region: str) -> FileSystem:
    from pyarrow import fs

    return fs.S3FileSystem(
        endpoint_override=endpoint,
        region=region,
        connect_timeout=CONNECT_TIMEOUT_SECONDS,
        request_timeout=SILENCE_TIMEOUT_SECONDS,
        allow_delayed_open=True,  # A small file then takes one request instead of three.
    )


def read_bytes(location: str) -> bytes:
    """Read a file, or concatenate the parts of a directory that Spark wrote."""
    files, path = resolve_location(location)
    if files.get_file_info(path).is_file:
        with files.open_input_stream(path, compression=None) as stream:
            return bytes(stream.read())

    if parts := [name for name in list_names(location) if name.startswith("part-")]:
        return b"".join(read_bytes(f"{location}/{name}") for name in parts)
    raise FileNotFoundError(f"{location} does not exist.")


def write_bytes(location: str, content: bytes) -> None:
    """Create or replace a file. Readers never see a part of it."""
    files, path = resolve_location(location)
    written_path = path if is_s3(location) else f"{path}.partial"
    make_parent(files, path)

    with files.open_output_stream(written_path, compression=None) as stream:
        stream.write(content)
    if written_path != path:
        files.move(written_path, path)


def make_parent(files: FileSystem, path: str) -> None:
    """Create a file's directory, unless the file system needs none."""
    if files.type_name != "s3":
        directory, _, _ = path.rpartition("/")
        files.create_dir(directory or ".")


def list_names(location: str) -> list[str]:
    """Return the sorted names in a directory. A missing directory has none."""
    files, path = resolve_location(location)
    from pyarrow.fs import FileSelector

    return sorted(info.base_name for info in files.get_file_info(FileSelector(path, allow_not_found=True)))


def delete_tree(location: str) -> None:
    """Delete a file, or a directory with its contents, if it exists."""
    files, path = resolve_location(location)
    with suppress(FileNotFoundError):
        if files.get_file_info(path).is_file:
            files.delete_file(path)
        else:
            files.delete_dir(path)


def check_storage(location: str) -> None:
    """Raise OSError unless this process can list, write, read and delete files in the storage."""
    probe = f"{location}/_probe-{uuid4().hex}"
    try:
        list_names(location)
        write_bytes(probe, b"probe")
        read_bytes(probe)
        delete_tree(probe)
    except OSError as error:
        other_settings = ", AWS_ENDPOINT_URL, AWS_REGION and the AWS credentials" if is_s3(location) else ""
        problem = str(error).rstrip(".")
        raise OSError(
            f"Cannot use the storage {location}: {problem}. Check {STORAGE_SETTING}{other_settings}."
        ) from None
