"""Bundle and minify the console's scripts and styles with esbuild: `python -m webui.bundle`.

`./run` and the build of the server wheel call this module, so it uses only the standard library.
The result is not committed. Its *fingerprint* is a hash of everything that it was built from.
"""

import fcntl
import gzip
import hashlib
import os
import platform
import shutil
import subprocess
import sys
from functools import lru_cache
from pathlib import Path

from webui import vendor
from webui.vendor import InstallError, Package

ROOT = Path(__file__).resolve().parents[1]
IS_CHECKOUT = (ROOT / "deploy" / "server").is_dir()
"""False in an installed wheel, which contains the finished bundle."""
SOURCES = ROOT / "webui" / "static" / "webui"
OUTPUT = SOURCES / "built"
WORKSPACE = ROOT / "build" / "console"
"""Holds esbuild and unfinished files, which must be neither served nor put into the wheel."""

SCRIPTS = {
    "esm": ("js/console.js", "js/shell/login.js", "js/shell/login_link.js"),
    "iife": ("js/shell/first.js", "js/shell/theme.js"),  # These run before the first paint.
}
"""The entries, by their format."""
OPTIONS = ("--bundle", "--minify", "--sourcemap", "--entry-names=[name]", "--external:*.woff2")

ESBUILD_VERSION = "0.28.2"
ESBUILD_HASHES = {
    "linux-x64": "4xTZr1FUmSoQW4XIWmit3tzQrUTZM+N3P0XV8xROKYF50XfI7xeO90+1bZvNwxIufQ9hDQVRJH5YhgPVF8A/HQ==",
    "linux-arm64": "pW4AC0P3it8c7do9MVM4p51FzHzdM/TZrerurgRcHJ2WTa1VQ1CIq18xncfpBJw4ojkiZZrKW2yIBWBP92j6Ug==",
    "darwin-arm64": "n4KqkOQrraxHJcgjM1RvwbigfQKIKJVpM7xp+KsxiyUSrRdIXnt73VhrPAx0fV44hgfmIVKjxMN9J1t5jySVkw==",  # noqa: E501
    "darwin-x64": "uq6suIWYP37qzGddBKPw5QEQPi6HiLGsO7UmkpfyaYNQ3D+rN6w6WfwH+nuqcGXWvawGwxOEroO4YGnFh95azw==",
}
"""SHA-512, as `npm view @esbuild/PLATFORM@VERSION dist.integrity` prints it."""


def install() -> None:
    """Download the console's libraries, and bring the bundle up to date. Raise InstallError if that fails."""
    vendor.install()
    update()


def update() -> None:
    """Build the bundle, unless it matches the sources. Several processes may call this at once."""
    if not IS_CHECKOUT:
        return

    wanted = _hash_sources(_list_sources())
    if read_fingerprint() == wanted:
        return

    try:
        WORKSPACE.mkdir(parents=True, exist_ok=True)
        with (WORKSPACE / "lock").open("wb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if read_fingerprint() != wanted:
                _build(wanted)
    except OSError as error:
        raise InstallError(f"could not bundle the console: {error}", f"make {ROOT} writable") from error


def read_fingerprint() -> str | None:
    """Return the fingerprint of the bundle, or None if there is no bundle."""
    try:
        return (OUTPUT / "FINGERPRINT").read_text()
    except FileNotFoundError:
        return None


def _list_sources() -> tuple[tuple[str, int, int], ...]:
    """Return each source's path, time of change and size, which tell cheaply that nothing has changed."""
    paths = [str(path) for path in SOURCES.glob("[!.]*.*")]
    for kind in ("js", "css"):
        for directory, _, names in os.walk(SOURCES / kind):
            # An editor's temporary files come and go.
            paths += [f"{directory}/{name}" for name in names if name.endswith(kind) and name[0] != "."]

    statuses = zip(paths, map(os.stat, paths), strict=True)
    return tuple(sorted((path, status.st_mtime_ns, status.st_size) for path, status in statuses))


@lru_cache(maxsize=1)
def _hash_sources(sources: tuple[tuple[str, int, int], ...]) -> str:
    digest = hashlib.sha256(repr((SCRIPTS, OPTIONS, ESBUILD_VERSION, vendor.PACKAGES)).encode())
    for path, _, _ in sources:
        digest.update(path.removeprefix(str(SOURCES)).encode() + Path(path).read_bytes())
    return digest.hexdigest()[:12]


def _build(fingerprint: str) -> None:
    staging = WORKSPACE / "output"
    shutil.rmtree(staging, ignore_errors=True)

    styles = sorted(str(path.relative_to(SOURCES)) for path in SOURCES.glob("css/[!.]*.css"))
    _run_esbuild(*styles, f"--outdir={staging}")
    for script_format, scripts in SCRIPTS.items():
        _run_esbuild(*scripts, f"--format={script_format}", f"--outdir={staging}")

    # WhiteNoise serves these copies, so a node need not compress the bundle for each visitor.
    for path in [*staging.glob("*.js"), *staging.glob("*.css")]:
        path.with_name(f"{path.name}.gz").write_bytes(gzip.compress(path.read_bytes(), mtime=0))

    # Each file is replaced atomically, because a node may be serving it. The fingerprint comes last.
    OUTPUT.mkdir(exist_ok=True)
    names = [path.name for path in staging.iterdir()]
    (staging / "FINGERPRINT").write_text(fingerprint)
    names.append("FINGERPRINT")
    for path in OUTPUT.iterdir():
        if path.name not in names:
            path.unlink()
    for name in names:
        (staging / name).replace(OUTPUT / name)


def _run_esbuild(*arguments: str) -> None:
    command = [str(_install_esbuild()), *arguments, *OPTIONS, "--log-level=error"]
    result = subprocess.run(command, cwd=SOURCES, capture_output=True, text=True, check=False)
    if result.returncode:
        raise InstallError(f"could not bundle the console:\n{result.stderr}", "correct the files named above")


def _install_esbuild() -> Path:
    """Return the path of esbuild, which is a native program and needs no Node.js."""
    processor = {"x86_64": "x64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())
    system = f"{sys.platform}-{processor}"
    if system not in ESBUILD_HASHES:
        raise InstallError(f"no esbuild is pinned for {system}", "install a wheel that was built elsewhere")

    program = WORKSPACE / f"esbuild-{ESBUILD_VERSION}-{system}"
    if not program.exists():
        package = Package(f"@esbuild/{system}", ESBUILD_VERSION, f"sha512-{ESBUILD_HASHES[system]}", ())
        download = WORKSPACE / "download"
        with vendor.open_archive(package) as archive:
            download.write_bytes(vendor.read_member(archive, "bin/esbuild"))
        download.chmod(0o755)
        download.replace(program)
    return program


if __name__ == "__main__":
    try:
        install()
    except InstallError as error:
        sys.exit(f"error: {error}\nhint: {error.hint}")
