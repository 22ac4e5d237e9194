"""What the launcher's commands share: options, signals, progress, the banner and errors."""

import argparse
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import FrameType
from typing import TextIO

from launch.data_directory import LOGIN_LINK_FILE
from launch.instance import Instance
from launch.processes.process import LaunchError
from launch.supervisor import Report
from scalable.management.commands.prepare import LOGIN_LINK_SECONDS, PASSWORD_FILE, SUPERUSER
from scalable.utils.files import write_private_file
from webui import bundle, vendor

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def reporter(stream: TextIO) -> Report:
    """Return a function that prints lines prefixed with the elapsed time."""
    started_at = time.monotonic()

    def report(line: str) -> None:
        print(f"[{time.monotonic() - started_at:5.1f} s] {line}", file=stream, flush=True)

    return report


def interrupt_by_signal() -> None:
    """Raise KeyboardInterrupt on the first stop signal. Ignore later ones so that shutdown completes."""

    def interrupt(number: int, frame: FrameType | None) -> None:
        for each in STOP_SIGNALS:
            signal.signal(each, signal.SIG_IGN)
        raise KeyboardInterrupt

    for each in STOP_SIGNALS:
        signal.signal(each, interrupt)


def parse_port(text: str) -> int:
    number = int(text) if text.isascii() and text.isdigit() else 0
    if not 1 <= number <= 65535:
        raise argparse.ArgumentTypeError(f"{text!r} is not a port between 1 and 65535")
    return number


def parse_directory(text: str) -> Path:
    if not text.strip():
        raise argparse.ArgumentTypeError("the path must not be empty")
    return Path(text)


def print_banner(
    instance: Instance, *, new_password: str | None = None, login_token: str | None = None
) -> None:
    services = instance.running
    directory = services.data_directory
    password = f"(in {directory / PASSWORD_FILE}, unless you changed it)"
    url, *more = services.display_urls
    sign_in = f"{url}/login#token={login_token}"
    if sys.stdout.isatty():
        password = new_password or password
    elif login_token:  # Other people may read the file or the journal that receives the output.
        write_private_file(directory / LOGIN_LINK_FILE, f"{sign_in}\n")
        sign_in = f"with the link in {directory / LOGIN_LINK_FILE}"
    others = "".join(f"              {each}/\n" for each in more)
    link = (
        f"  Sign in     {sign_in}\n"
        f"              (works once, within {LOGIN_LINK_SECONDS // 60} minutes of startup)\n"
        if login_token
        else ""
    )
    print(
        f"\n  Console     {url}/\n{others}{link}"
        f"  Login       {SUPERUSER}   password {password}\n"
        f"  REST        {url}/docs   token in {directory / 'admin-token'}\n"
        f"  Pulsar      {services.binary_urls[0]}   for Pulsar's clients, with the same token\n"
        f"{describe_standalone(instance.pulsar_urls)}"
        f"  Logs        {directory / 'logs'}\n"
        "  Stop        Ctrl-C\n",
        flush=True,
    )


def describe_standalone(urls: Mapping[str, str]) -> str:
    """Return the banner's lines for the Apache Pulsar that the launcher has started, if any."""
    if not urls:
        return ""
    return (
        f"  Standalone  {urls['PULSAR_ADMIN_URL']}   Apache Pulsar's admin URL\n"
        f"              {urls['PULSAR_URL']}   Apache Pulsar's service URL\n"
    )


def run_command(run: Callable[[Sequence[str]], int], argv: Sequence[str]) -> int:
    """Run a subcommand and return its exit status. A LaunchError is printed without a traceback."""
    try:
        if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:  # Undo the change made in __main__.
            signal.signal(signal.SIGINT, signal.default_int_handler)
        bundle.install()
        return run(argv)
    except (LaunchError, vendor.InstallError) as error:
        print(f"error: {error}", file=sys.stderr)
        if error.hint:
            print(f"hint: {error.hint}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
