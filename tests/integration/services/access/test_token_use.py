"""The recorded use of tokens, the list that shows it, and the problems before and after an expiry."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jwt
import pytest
from django.db import OperationalError, connection, connections, transaction
from django.test.utils import CaptureQueriesContext
from pytest_django.fixtures import Settings

from scalable.api.sessions import lifetime
from scalable.domain.access import Subject
from scalable.metadata import access
from scalable.metadata.token_use import TokenKey
from scalable.models.access import ServiceToken
from scalable.node.metrics import ClusterCollector
from scalable.services.access import authorization, token_use, tokens
from scalable.services.diagnosis.runs import diagnose
from tests.support.rest.client import Rest
from tests.support.tokens import DAY_SECONDS as DAY
from tests.support.tokens import issue_aged_token
from tests.support.waiting import eventually

pytestmark = [pytest.mark.core, pytest.mark.django_db]

IDENTITY = "/admin/v2/identity"


def present(token: str) -> int:
    status: int = Rest(token=token).call("GET", IDENTITY).status_code
    token_use.store()
    return status


def find_problems(role: str = "admin") -> list[dict[str, Any]]:
    diagnose()
    problems = Rest(role).json("/admin/v2/scalable-problems")["problems"]
    return [problem for problem in problems if problem["kind"] == "credential"]


def find_severities() -> list[str]:
    return [problem["severity"] for problem in find_problems()]


# Recording


def test_use_costs_the_request_no_statement_and_reloads_no_rules(settings: Settings) -> None:
    settings.SCALABLE_ACCESS_RESYNC_SECONDS = 3_600
    issued = issue_aged_token(left_seconds=DAY)
    version = authorization.rules.refresh().version

    with CaptureQueriesContext(connection) as statements:
        Rest(token=issued.token).json(IDENTITY)
    (own_statement,) = statements.captured_queries  # This endpoint always checks the version of the rules.
    assert "scalable_accessstamp" in own_statement["sql"]

    token_use.store()
    assert ServiceToken.objects.get().last_used_at
    assert access.read_rules_version() == version


@pytest.mark.parametrize(("seconds_ago", "is_written"), [(1, False), (100, True), (-3_600, True)])
def test_recent_use_is_not_written_again(seconds_ago: int, is_written: bool) -> None:
    issued = issue_aged_token(left_seconds=DAY, last_used_at=seconds_ago)
    before = ServiceToken.objects.get().last_used_at

    present(issued.token)

    assert (ServiceToken.objects.get().last_used_at != before) == is_written


def test_only_the_genuine_token_is_recorded() -> None:
    issued = issue_aged_token(left_seconds=-3_600)
    claims = {"sub": issued.role, "jti": issued.token_id, "exp": 1}

    assert present(jwt.encode(claims, jwt.Key.load("x" * 32, "HS256"))) == 401
    assert present(authorization.mint_token(role="other", token_id=issued.token_id)) == 200
    assert ServiceToken.objects.filter(last_used_at=None, last_refused_at=None).exists()

    assert present(issued.token) == 401
    assert ServiceToken.objects.filter(last_used_at=None, last_refused_at__isnull=False).exists()


@pytest.mark.django_db(transaction=True)
def test_locked_token_is_written_later() -> None:
    issued = issue_aged_token(left_seconds=DAY)
    Rest(token=issued.token).json(IDENTITY)

    with ThreadPoolExecutor(1) as thread, transaction.atomic():
        access.lock_tokens(token_ids=[issued.token_id])
        thread.submit(token_use.store).result(60)
        thread.submit(connections.close_all)
    assert not ServiceToken.objects.get().last_used_at

    token_use.store()
    assert ServiceToken.objects.get().last_used_at


def test_bounded_set_survives_a_failed_write(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(keys: set[TokenKey]) -> set[TokenKey]:
        raise OperationalError(sorted(key.token_id for key in keys))

    monkeypatch.setattr(token_use, "MAX_NOTED_TOKENS", 2)
    noted = token_use.NotedTokens(fail)
    for token_id in ("", "x" * 65, "a", "b", "c"):
        noted.note(token_id, "app")

    for _ in range(2):
        with pytest.raises(OperationalError) as failure:
            noted.store()
        assert failure.value.args == (["a", "b"],)


def test_idle_connection_keeps_its_token_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    noted: list[str] = []
    monkeypatch.setattr(lifetime, "TOKEN_RECHECK_SECONDS", 0.001)
    monkeypatch.setattr(token_use.used, "note", lambda token_id, role: noted.append(token_id))

    async def stay_connected() -> None:
        socket = lifetime.Lifetime()
        socket.subject = Subject("app", token_id="idle")
        socket.watch_token()
        await eventually(lambda: noted.count("idle") > 2)
        await socket.release()

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(stay_connected())


# The list


def test_list_sorts_and_filters() -> None:
    def list_roles(query: str) -> list[str]:
        page = Rest().json(f"/admin/v2/tokens?{query}")
        assert page["total"] == len(page["tokens"])
        return [token["role"] for token in page["tokens"]]

    soon = issue_aged_token("soon", left_seconds=DAY, last_used_at=1)
    tokens.issue_token(role="permanent", actor="user:vera")
    issue_aged_token("over", left_seconds=-1, last_used_at=100)
    issue_aged_token("taken", left_seconds=9 * DAY, last_used_at=50, revoked_at=1)

    assert list_roles("") == ["taken", "over", "permanent", "soon"]
    assert list_roles("sort=role") == ["over", "permanent", "soon", "taken"]
    assert list_roles("sort=lastUsed&descending=true") == ["soon", "taken", "over", "permanent"]
    assert list_roles("sort=expires&status=active") == ["soon", "permanent"]
    assert list_roles("status=expired") == list_roles("search=OVER") == ["over"]
    assert list_roles("status=revoked") == ["taken"]
    assert list_roles("search=vera") == ["permanent"]
    assert list_roles(f"search={soon.token_id}") == ["soon"]


# Problems

CASES: dict[str, tuple[dict[str, Any], list[str]]] = {
    "in the last tenth": ({"left_seconds": 2.9 * DAY, "last_used_at": 1}, ["warning"]),
    "before the last tenth": ({"left_seconds": 3.1 * DAY, "last_used_at": 1}, []),
    "15 days of a year": ({"left_seconds": 15 * DAY, "lifetime_seconds": 365 * DAY, "last_used_at": 1}, []),
    "a day, cut short": (
        {"left_seconds": 600, "lifetime_seconds": DAY - 1.1, "last_used_at": 1},
        ["warning"],
    ),
    "under a day": ({"left_seconds": 600, "lifetime_seconds": DAY - 60, "last_used_at": 1}, []),
    "never used": ({"left_seconds": DAY}, []),
    "nightly job": ({"left_seconds": DAY, "last_used_at": DAY}, ["warning"]),
    "no longer used": ({"left_seconds": 600, "last_used_at": 2 * DAY}, []),
    "finished job": ({"left_seconds": 600, "lifetime_seconds": DAY, "last_used_at": 0.9 * DAY}, []),
    "revoked": ({"left_seconds": DAY, "last_used_at": 2, "revoked_at": 1}, []),
    "cut off": ({"left_seconds": -600, "last_used_at": 630}, ["warning"]),
    "expired while idle": ({"left_seconds": -600, "last_used_at": 3_600}, []),
    "hourly job refused": (
        {"left_seconds": -2 * DAY, "refused_since": 3_000, "last_refused_at": 3_000},
        ["warning"],
    ),
    "refused long ago": (
        {"left_seconds": -3 * DAY, "refused_since": 2 * DAY, "last_refused_at": 2 * DAY},
        [],
    ),
    "short token refused once": (
        {"left_seconds": -600, "lifetime_seconds": 3_600, "refused_since": 20, "last_refused_at": 20},
        [],
    ),
    "no longer refused": (
        {"left_seconds": -600, "last_used_at": 600, "refused_since": 600, "last_refused_at": 100},
        ["warning"],
    ),
    "refused and revoked": (
        {"left_seconds": -60, "refused_since": 60, "last_refused_at": 2, "revoked_at": 1},
        [],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_problem_follows_lifetime_and_use(case: str) -> None:
    times, severities = CASES[case]
    issue_aged_token(**times)

    assert find_severities() == severities


def test_warning_ends_when_the_role_uses_a_later_token() -> None:
    present(issue_aged_token(left_seconds=DAY).token)
    present(tokens.issue_token(role="other", actor="test").token)
    successor = tokens.issue_token(role="orders-app", actor="test")
    assert find_severities() == ["warning"]

    present(successor.token)
    assert find_severities() == []

    tokens.revoke_token(token_id=successor.token_id, actor="test")
    assert find_severities() == ["warning"]


@pytest.mark.parametrize(
    ("since", "last", "has_successor", "severities"),
    [(20, 20, False, ["critical"]), (500, 200, False, []), (20, 20, True, []), (100, 20, True, ["critical"])],
)
def test_only_continued_refusals_are_critical(
    since: int, last: int, has_successor: bool, severities: list[str]
) -> None:
    expired = issue_aged_token(
        left_seconds=-600, lifetime_seconds=60, refused_since=since, last_refused_at=last
    )
    if has_successor:
        issue_aged_token(left_seconds=20 * DAY, last_used_at=1)

    assert present(expired.token) == 401

    assert find_severities() == severities


def test_only_superusers_learn_the_role() -> None:
    issued = issue_aged_token(left_seconds=DAY, last_used_at=1)

    (problem,) = find_problems()
    assert issued.role in problem["summary"]
    assert find_problems(issued.role) == []

    metrics = ClusterCollector().render().decode()
    assert f'scalable_token_expiry_timestamp_seconds{{token="{issued.token_id}"}}' in metrics
    assert f'subject="token/{issued.token_id}"' in metrics
    assert issued.role not in metrics
