"""Diagnose beside 0.5, which misses some faults and stores capacity and storage problems as `quota`.

Delete this module when 0.5 is no longer compatible. See docs/design/upgrades.md.
"""

from dataclasses import replace

from scalable.domain.diagnosis.problems import OUTLOOK_SUBJECT, Finding, Problem, ProblemKind
from scalable.domain.storage import INLINE_SUBJECT
from scalable.metadata.diagnosis import problems as problem_metadata
from scalable.metadata.diagnosis.problems import Stored
from scalable.services import versions

NEW_KINDS: tuple[ProblemKind, ...] = ("capacity", "storage")
NEW_FAULTS = {
    ("valkey", "full"),
    ("valkey", "failing"),
    ("worker", "failing"),
    ("beat", "failing"),
    ("pulsar", "failing"),
}
"""The kinds and statuses of the components that version 0.5 calls healthy."""


def hold_back_faults(findings: list[Finding]) -> list[Finding]:
    """Leave out what a running process of version 0.5 would end again, because it does not find it."""
    found_by_all = [
        finding
        for finding in findings
        if finding.kind != "service"
        or (finding.details["cause"], finding.details.get("status")) not in NEW_FAULTS
    ]

    if len(found_by_all) < len(findings) and versions.list_older_processes("0.6.0"):
        return found_by_all
    return findings


def take_over(findings: list[Finding], rows: list[Stored]) -> tuple[list[Finding], list[Stored]]:
    """Return the findings that a run may store, and the rows that they replace. This needs the lock."""
    other_findings = [finding for finding in findings if finding.kind not in NEW_KINDS]
    other_rows = [row for row in rows if _find_new_kind(row.problem) is None]
    if len(other_findings) == len(findings) and len(other_rows) == len(rows):
        return findings, rows

    # The old worker would start each such problem again after this one has ended it.
    if versions.has_older_worker("0.6.0"):
        return other_findings, other_rows
    return findings, _rename(rows)


def _rename(rows: list[Stored]) -> list[Stored]:
    """Give the old rows their new kinds. They keep their ids, so webhooks hear of no end and no start."""
    taken_keys = {row.problem.key for row in rows}

    kept, renamed = [], []
    for row in rows:
        problem = replace(row.problem, kind=_find_new_kind(row.problem) or row.problem.kind)
        # After a rollback, a problem can exist in both forms. The old one is kept, and the run ends it.
        if problem.key in taken_keys:
            kept.append(row)
        else:
            renamed.append(row._replace(problem=problem))

    for kind in NEW_KINDS:
        problem_metadata.change_kind([row.problem for row in renamed if row.problem.kind == kind], kind)
    return kept + renamed


def _find_new_kind(problem: Problem) -> ProblemKind | None:
    if problem.kind != "quota":
        return None
    if problem.subject.startswith(OUTLOOK_SUBJECT):
        return "capacity"
    return "storage" if problem.subject == INLINE_SUBJECT else None
