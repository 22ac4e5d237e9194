"""Download the console's third-party files, which are not committed: `python -m webui.vendor`.

`./run` and the build of the server wheel call this module, so it uses only the standard library.
"""

import base64
import hashlib
import io
import os
import re
import sys
import tarfile
from http.client import HTTPException
from pathlib import Path
from typing import NamedTuple
from urllib.request import urlopen

DIRECTORY = Path(__file__).parent / "static" / "webui" / "vendor"
DEFAULT_REGISTRY = "https://registry.npmjs.org"
TIMEOUT_SECONDS = 60
MAX_ARCHIVE_BYTES = 50_000_000
NETWORK_HINT = "check the network connection, or set NPM_CONFIG_REGISTRY to a mirror of the npm registry"


class Package(NamedTuple):
    """An npm package. `npm view NAME@VERSION dist.integrity` prints its hash."""

    name: str
    version: str
    integrity: str
    files: tuple[str, ...]


PACKAGES = (
    Package(
        "chart.js",
        "4.6.5",
        "sha512-VGHuiFGRQhUGgMZ/VZGPinNXE+cKX3UsuAVUDdOtRkn1JiRcVDOAyjnaHN2bJ0//O953IdCARYE7uvKV0I8Fow==",
        ("LICENSE.md", "dist/chart.umd.min.js"),
    ),
    Package(
        "diff",
        "10.0.1",
        "sha512-fWUzbsVHDNoW/++dd0s3nrRiidk2uU12VJYV+km5D1KrDmYeBytG2aNcdHQqB/M2dHGBtrKAV2/sFVCvk1392w==",
        ("LICENSE", "dist/diff.min.js"),
    ),
    Package(
        "js-yaml",
        "5.7.1",
        "sha512-PNOJ0BahUSTrTOBgSMHm/mkKDAhosUkmomjUu7QiAawvmLHserwKO4BLntNOmHIhGD5qWXvI7a8vGTmdJQifqA==",
        ("LICENSE", "dist/browser/js-yaml.umd.min.js"),
    ),
    # Inter's author does not publish to npm, but Inter's README names this package.
    Package(
        "inter-ui",
        "4.1.1",
        "sha512-451h0J29HyOmA+JXgSi/6M12tL7ZCZ8arYKZUXiOXTJpJbAKqJvFh3k5SiV3x7tKe0C0KyrKUUiQIvvZ2PQDcA==",
        (
            "LICENSE.txt",
            *(f"web-latin/Inter-{style}-subset.woff2" for style in ("Regular", "Medium", "SemiBold", "Bold")),
        ),
    ),
)


class InstallError(Exception):
    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message)
        self.hint = hint


def missing_packages() -> list[Package]:
    """Return the packages that are absent, incomplete or of another version."""
    return [package for package in PACKAGES if not _is_installed(package)]


def _is_installed(package: Package) -> bool:
    directory = DIRECTORY / package.name
    is_complete = all((directory / name).is_file() for name in (*package.files, "INTEGRITY"))
    return is_complete and (directory / "INTEGRITY").read_text() == package.integrity


def install() -> None:
    """Download and verify the missing packages. Raise InstallError if that fails."""
    for package in missing_packages():
        try:
            _unpack(package)
            _remove_unlisted_files(package)
        except OSError as error:
            raise InstallError(
                f"could not save {package.name}: {error}", f"make {DIRECTORY} writable"
            ) from error


def open_archive(package: Package) -> tarfile.TarFile:
    """Download a package and verify its hash. Raise InstallError if that fails."""
    sys.stderr.write(f"[setup] downloading {package.name} {package.version} for the console\n")
    unscoped_name = package.name.rpartition("/")[2]
    url = f"{_registry().rstrip('/')}/{package.name}/-/{unscoped_name}-{package.version}.tgz"
    try:
        with urlopen(url, timeout=TIMEOUT_SECONDS) as response:
            content: bytes = response.read(MAX_ARCHIVE_BYTES)
    except (OSError, HTTPException, ValueError) as error:
        raise InstallError(f"could not download {url}: {error}", NETWORK_HINT) from error

    digest = base64.b64encode(hashlib.sha512(content).digest()).decode()
    if f"sha512-{digest}" != package.integrity:
        raise InstallError(f"{url} does not match its pinned hash", NETWORK_HINT)
    return tarfile.open(fileobj=io.BytesIO(content))


def read_member(archive: tarfile.TarFile, name: str) -> bytes:
    member = archive.extractfile(f"package/{name}")
    assert member is not None
    return member.read()


def _registry() -> str:
    """Return the registry that npm would use: from the environment, from ~/.npmrc, or the default."""
    if url := os.environ.get("npm_config_registry") or os.environ.get("NPM_CONFIG_REGISTRY"):  # noqa: SIM112
        return url

    settings = Path.home() / ".npmrc"
    text = settings.read_text() if os.access(settings, os.R_OK) else ""
    urls = re.findall(r"""^\s*registry\s*=\s*["']?([^"'\s]+)""", text, re.MULTILINE)
    return str(urls[-1]) if urls else DEFAULT_REGISTRY


def _unpack(package: Package) -> None:
    with open_archive(package) as archive:
        for name in package.files:
            _write(DIRECTORY / package.name / name, read_member(archive, name))
    _write(DIRECTORY / package.name / "INTEGRITY", package.integrity.encode())


def _remove_unlisted_files(package: Package) -> None:
    """Delete the files that only an earlier release used, which would otherwise get into the server wheel."""
    directory = DIRECTORY / package.name
    listed = {directory / name for name in (*package.files, "INTEGRITY")}

    # The pattern skips the temporary files of another process that is installing the package.
    for path in directory.rglob("[!.]*"):
        if path.is_file() and path not in listed:
            path.unlink(missing_ok=True)


def _write(path: Path, content: bytes) -> None:
    """Replace the file atomically, because another process may be serving or installing it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    temporary.write_bytes(content)
    temporary.replace(path)


if __name__ == "__main__":
    try:
        install()
    except InstallError as error:
        sys.exit(f"error: {error}\nhint: {error.hint}")
