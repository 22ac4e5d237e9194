"""Open locations that can be local paths or URIs."""

from pyarrow import fs


def resolve_location(location: str) -> tuple[fs.FileSystem, str]:
    """Return the file system and the path of a location. Raises ArrowInvalid for an unsupported scheme."""
    files, path = fs.FileSystem.from_uri(location) if ":/" in location else (fs.LocalFileSystem(), location)
    return files, path
