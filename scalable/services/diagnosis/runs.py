"""Store what a run has found, and announce the problems that start or end."""

from collections.abc import Collection
from dataclasses import replace

from django.db import transaction

from scalable.domain.contacts import Contact
from scalable.domain.diagnosis.history import has_changed
from scalable.domain.diagnosis.problems import KINDS, Finding, Problem, ProblemKind
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.contacts import read_contacts
from scalable.metadata.diagnosis import problems as problem_metadata
from scalable.metadata.diagnosis.problems import Stored
from scalable.services import cluster, versions
from scalable.services.diagnosis import history, silences
from scalable.services.diagnosis.attached import keep_problems_of_stale_topics
from scalable.services.diagnosis.capacity import find_capacity_problems
from scalable.services.diagnosis.credentials import find_credential_problems
from scalable.services.diagnosis.findings import find_service_problems, find_topic_problems
from scalable.services.diagnosis.lag import find_lag_problems
from scalable.services.webhooks import delivery as webhooks


def diagnose() -> None:
    """Bring the stored problems up to date with the last stats measurements."""
    now_ms = milliseconds(database_now())
    overloaded = {stored.problem.incarnation for stored in problem_metadata.read_stored(["overload"])}
    lagging = [stored.problem for stored in problem_metadata.read_stored(["lag"])]
    findings = [
        *find_lag_problems(now_ms=now_ms, stored=lagging),
        *find_topic_problems(now_ms=now_ms, overloaded=overloaded),
        *find_capacity_problems(),
        *find_credential_problems(now_ms=now_ms),
        *find_service_problems(cluster.check_health()),
    ]
    _store(keep_problems_of_stale_topics(findings), None, now_ms)


def diagnose_services_if_stale() -> None:
    """Record failed services while `diagnose` does not run, which may be the very thing that they cause."""
    if not cluster.is_diagnosis_current():
        findings = list(find_service_problems(cluster.check_health()))
        _store(findings, ["service"], milliseconds(database_now()))


@transaction.atomic
def _store(findings: list[Finding], kinds: Collection[ProblemKind] | None, now_ms: int) -> None:
    """Replace the problems of these kinds, or of all kinds. Only rows that differ are written."""
    problem_metadata.lock()
    rows = _read_replaceable(kinds)

    new_problems = [(finding.to_problem(now_ms=now_ms), finding.wait_ms) for finding in findings]
    by_key = {problem.key: (problem, wait_ms) for problem, wait_ms in new_problems}
    previous = {stored.problem.key: stored for stored in rows}
    active_silences = silences.read_covering([problem for problem, _ in new_problems], now_ms=now_ms)
    contacts = read_contacts({problem.incarnation for problem, _ in new_problems if problem.incarnation})

    changed: list[Stored] = []
    ended: list[Problem] = []
    for key, (problem, wait_ms) in by_key.items():
        old = previous.pop(key, None) or Stored(problem, now_ms, is_open=False)
        starts_period = old.is_open and has_changed(old.problem, problem)
        if starts_period:
            ended.append(old.problem)

        contact = contacts.get(problem.incarnation or 0, Contact())
        current = replace(
            active_silences.apply(problem),
            owner=contact.owner,
            runbook=contact.runbook,
            problem_id=old.problem.problem_id,
            started_at_ms=old.problem.started_at_ms,
            changed_at_ms=now_ms if starts_period else old.problem.changed_at_ms,
        )
        is_open = old.is_open or now_ms - old.found_at_ms >= wait_ms
        new = Stored(current, old.found_at_ms, is_open)
        if new != old or current.problem_id is None:
            changed.append(new)

    # Nobody has seen a problem that never opened, so it leaves no trace.
    ended += [stored.problem for stored in previous.values() if stored.is_open]

    problem_metadata.write(changed)
    problem_metadata.delete(stored.problem for stored in previous.values())
    history.record_ends(ended, now_ms=now_ms)
    webhooks.announce()


def _read_replaceable(kinds: Collection[ProblemKind] | None) -> list[Stored]:
    """Leave unknown kinds to the later version that stored them. After a rollback, this version ends them."""
    rows = problem_metadata.read_stored(kinds)
    known = [row for row in rows if row.problem.kind in KINDS]
    if len(known) < len(rows) and versions.has_newer_process():
        return known
    return rows
