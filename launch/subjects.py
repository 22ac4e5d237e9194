"""Divide the tests into subjects, by which a tier can be run and its time is reported.

The CI workflow reads this module before anything is installed, so use only the standard library.
"""

import re

SUBJECTS = {
    "spark": r"^tests/system/spark/",
    "pulsar": r"(?i)pulsar",
    "browser": r"^tests/system/browser/",
    "connectors": r"^tests/system/(beam|flink)/",
    "faults": r"^tests/system/(faults|journeys|model)/",
    "deployment": r"^tests/system/",
    "server": r"",
}
"""A test belongs to the first subject whose pattern occurs in the test's id."""


def find_subject(test_id: str) -> str:
    return next(subject for subject, pattern in SUBJECTS.items() if re.search(pattern, test_id))
