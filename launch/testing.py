"""`./run test`: select a test tier and run it with pytest."""

import argparse
import os
import sys
from collections.abc import Sequence
from typing import NoReturn

from launch.processes.process import ROOT

EXTENDED_TIER = "(slow or spark or browser or pulsar) and not essential"
MAX_WORKERS = 8


def pytest_arguments(argv: Sequence[str]) -> list[str]:
    """Translate the command's arguments. Tests named by path run serially, whatever their tier."""
    parser = argparse.ArgumentParser(prog="./run test", add_help=False, allow_abbrev=False)
    tiers = parser.add_mutually_exclusive_group()
    tiers.add_argument("--extended", action="store_true")
    tiers.add_argument("--all", action="store_true")
    options, others = parser.parse_known_args(argv)
    has_paths = any(os.path.relpath(ROOT / argument, ROOT).startswith("tests") for argument in others)

    arguments = []
    if options.extended:
        arguments += ["-m", EXTENDED_TIER]
    elif not options.all and not has_paths:
        arguments += ["-m", f"not ({EXTENDED_TIER})"]
    if not has_paths:
        # Most tests wait for other processes, so one worker per core would leave the cores idle.
        workers = min((os.cpu_count() or 1) + 1, MAX_WORKERS)
        arguments += ["-n", str(workers), "--dist", "loadfile"]
        tier = "extended" if options.extended else "all" if options.all else "default"
        arguments.append(f"--junit-xml=build/tests/{tier}.xml")
    return [*arguments, *others]


def main(argv: Sequence[str]) -> NoReturn:
    os.environ.pop("DJANGO_SETTINGS_MODULE", None)
    # The tests start hundreds of processes. Without a bytecode cache, each would compile the product.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.chdir(ROOT)
    os.execv(sys.executable, [sys.executable, "-m", "pytest", *pytest_arguments(argv)])
