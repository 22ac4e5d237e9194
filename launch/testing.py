"""`./run test`: select a test tier and run it with pytest."""

import argparse
import os
import sys
from collections.abc import Sequence
from typing import NoReturn

from launch.processes.process import ROOT
from launch.subjects import SUBJECTS

COSTLY_MARKERS = ("slow", "spark", "browser", "pulsar")
DEFAULT = f"essential or (core and not ({' or '.join(COSTLY_MARKERS)}))"
TIERS = {
    "default": f"({DEFAULT}) and not nightly",
    "extended": f"not ({DEFAULT}) and not nightly",
    "nightly": "nightly",
    "all": "",
}
"""The marker expression of each tier."""
DURATIONS = {"default": "about 5 minutes", "extended": "about 20 minutes", "all": "about 4 hours"}
MAX_WORKERS = 8


def prepare_run(argv: Sequence[str]) -> list[str]:
    """Say how long the run takes, and return pytest's arguments.

    Tests named by path run serially, whatever their tier.
    """
    parser = argparse.ArgumentParser(prog="./run test", add_help=False, allow_abbrev=False)
    tiers = parser.add_mutually_exclusive_group()
    for name in ("extended", "nightly", "all"):
        tiers.add_argument(f"--{name}", dest="tier", action="store_const", const=name)
    parser.add_argument("--subject", choices=SUBJECTS)
    options, others = parser.parse_known_args(argv)
    has_paths = any(os.path.relpath(ROOT / argument, ROOT).startswith("tests") for argument in others)

    tier = options.tier or ("all" if has_paths else "default")
    arguments = ["-m", TIERS[tier]]
    if options.subject:
        arguments.append(f"--subject={options.subject}")
    if not has_paths:
        if tier in DURATIONS and not options.subject:
            print(f"On two cores, a full run of these tests takes {DURATIONS[tier]}.", flush=True)
        # Most tests wait for other processes, so one worker per core would leave the cores idle.
        workers = min((os.cpu_count() or 1) + 1, MAX_WORKERS)
        arguments += ["-n", str(workers), "--dist", "loadfile"]
        arguments.append("--max-worker-restart=0")  # A new worker would repeat the test that crashed.
        arguments.append(f"--junit-xml=build/tests/{tier}.xml")
    return [*arguments, *others]


def main(argv: Sequence[str]) -> NoReturn:
    os.environ.pop("DJANGO_SETTINGS_MODULE", None)
    # The tests start hundreds of processes. Without a bytecode cache, each would compile the product.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.chdir(ROOT)
    os.execv(sys.executable, [sys.executable, "-m", "pytest", *prepare_run(argv)])
