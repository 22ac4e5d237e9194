"""What a later version has stored breaks no reader, during an upgrade or after a rollback."""

import pytest
from django.utils import timezone

from scalable.metadata import versions
from scalable.models import AuditEvent, EndedProblem, Operation, Problem, Topic
from tests.support.problems import PROBLEMS, Runs, finding
from tests.support.rest.client import ROOT, Rest, complete_operation

pytestmark = pytest.mark.core

ORDERS = "public/default/orders"


@pytest.fixture
def runs(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> Runs:
    rest.call("PUT", f"{ROOT}/{ORDERS}")
    return Runs(monkeypatch)


def test_problem_of_an_unknown_kind_is_shown_to_nobody(rest: Rest, runs: Runs) -> None:
    runs.find(finding(ORDERS, kind="weather"), finding("public", kind="weather"))

    assert "weather" not in str(rest.json(PROBLEMS))
    assert "weather" not in str(rest.json("/admin/v2/scalable-topics"))
    assert ORDERS not in str(rest.json("/admin/v2/scalable-topics?status=unhealthy"))

    runs.find()

    assert EndedProblem.objects.count() == 2
    assert rest.json(f"{PROBLEMS}/history")["problems"] == []
    assert rest.json(f"{ROOT}/{ORDERS}/annotations")["annotations"] == []


def test_problem_of_an_unknown_kind_ends_only_after_a_rollback(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs.find(finding(ORDERS, kind="weather"))

    with monkeypatch.context() as patch:
        patch.setattr(versions, "read_running", lambda **_: [("worker", "99.0.0")])
        runs.find()
    assert Problem.objects.exists()

    runs.find()
    assert not Problem.objects.exists()


def test_unknown_cause_is_shown_and_does_not_stop_the_diagnosis(rest: Rest, runs: Runs) -> None:
    runs.find(finding(ORDERS, details={"cause": "bad_weather", "wind": 3}))

    (problem,) = rest.json(f"{PROBLEMS}?kind=lag")["problems"]
    assert problem["title"] == "Lag: bad weather"

    runs.find()
    assert not Problem.objects.exists()


@pytest.mark.usefixtures("runs")
def test_unknown_threshold_is_ignored(rest: Rest) -> None:
    Topic.objects.filter(name="orders").update(thresholds={"lag_seconds": 7, "rain_seconds": 1})

    assert rest.json(f"{ROOT}/{ORDERS}/thresholds")["effective"]["lagSeconds"] == 7


@pytest.mark.usefixtures("runs")
def test_unknown_changes_are_left_off_the_timeline(rest: Rest) -> None:
    complete_operation(rest, f"{ROOT}/{ORDERS}/split/0")
    Operation.objects.update(kind="SHUFFLE")
    AuditEvent.objects.create(
        at=timezone.now(), action="topic.paint", target=f"topic://{ORDERS}", outcome="done"
    )

    assert rest.json(f"{PROBLEMS}/changes")["changes"] == []
