"""Start Apache Pulsar's own clients in the soak test, and check their journals."""

import subprocess
import sys
from collections import defaultdict
from collections.abc import Sequence
from importlib.util import find_spec
from os import pathsep
from pathlib import Path

from launch.embedded.pulsar import MINIMUM_JAVA_VERSION, find_libraries
from launch.java import java_environment
from launch.processes.process import LaunchError
from launch.supervisor import Report
from tools.soak.journal import Entry, EntryKind
from tools.soak.plan import CLASSIC_ROLES, V5_ROLES, Role
from tools.soak.verification import DeliveryReport, MessageKey, Position, count_lost, merged, received

JAVA_SOURCE = Path(__file__).with_name("V5Client.java")
JAVA_OPTIONS = (
    "-Xmx256m",
    "-XX:TieredStopAtLevel=1",
    "-XX:+UseSerialGC",
    "--enable-native-access=ALL-UNNAMED",
)
UNORDERED = (Role.SHARED, Role.V5_QUEUE)
Journals = Sequence[Sequence[Entry]]


def prepare_commands(folder: Path, report: Report) -> dict[Role, tuple[str, ...]]:
    """Compile the Java client, and return the start of each role's command line. Raises LaunchError."""
    if find_spec("pulsar") is None:
        raise LaunchError("pulsar-client is not installed", "install requirements-pulsar.txt")
    programs = Path(java_environment(minimum_version=MINIMUM_JAVA_VERSION)["JAVA_HOME"], "bin")
    class_path = f"{folder}{pathsep}{find_libraries(report, artifact='pulsar-client-tools') / '*'}"
    subprocess.run(
        [programs / "javac", "-proc:none", "-cp", class_path, "-d", folder, JAVA_SOURCE], check=True
    )
    java = (str(programs / "java"), *JAVA_OPTIONS, "-cp", class_path, JAVA_SOURCE.stem)
    python = (sys.executable, "-m", "tools.soak.classic_client")
    return dict.fromkeys(V5_ROLES, java) | dict.fromkeys(CLASSIC_ROLES, python)


def verify(role: Role, produced: set[MessageKey], journals: Journals) -> DeliveryReport:
    """Check that every message arrived, and for the first time in the order of its key.

    These clients never learn whether an acknowledgement was stored, so any message may arrive again.
    """
    report = DeliveryReport()
    report.lost = count_lost(report, produced, received(journals))
    highest: dict[str, int] = defaultdict(lambda: -1)
    for line in merged(journals):
        if line.kind is EntryKind.RECEIVED and role not in UNORDERED:
            key, number = line.data
            if number > highest[key] + 1:
                report.reordered += 1
                report.add_example(f"{key}: {number} arrived after {highest[key]}")
            highest[key] = max(highest[key], number)
    return report


def count_repeats(journals: Journals) -> int:
    """Count the deliveries of messages that the subscription had received before."""
    return sum(line.kind is EntryKind.RECEIVED for lines in journals for line in lines) - len(
        received(journals)
    )


def find_resent(journals: Journals) -> set[Position]:
    """Return where the SDK's consumers found further copies of the V5 producer's messages.

    That client renumbers what it resends after a split, so a lost receipt can store a message twice.
    """
    copies: dict[MessageKey, set[Position]] = defaultdict(set)
    for line in merged(journals):
        if line.kind is EntryKind.RECEIVED and line.data[0].startswith(Role.V5_PRODUCER):
            key, number, segment_id, offset = line.data
            copies[key, number].add((segment_id, offset))
    # A second copy within one segment is a failure of deduplication, so it is not excused.
    return {each for found in copies.values() for each in found if each[0] > min(found)[0]}


def without(positions: set[Position], journals: Journals) -> Journals:
    """Leave out the deliveries from these positions."""
    return [
        [
            line
            for line in lines
            if line.kind is not EntryKind.RECEIVED or tuple(line.data[2:]) not in positions
        ]
        for lines in journals
    ]
