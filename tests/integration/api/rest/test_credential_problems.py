"""Superusers, and nobody else, are warned of certificates and peers' tokens that expire."""

import time
from typing import Any

import jwt
import pytest

from scalable.metadata.replication import peers
from scalable.models import WebhookDelivery
from tests.support.problems import PROBLEMS, Runs
from tests.support.rest.client import ROOT, Rest

pytestmark = pytest.mark.core

DAY_SECONDS = 86_400


@pytest.fixture
def runs(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> Runs:
    rest.call("PUT", f"{ROOT}/public/default/orders")
    return Runs(monkeypatch)


def sign(**days_from_now: float) -> str:
    claims = {name: time.time() + days * DAY_SECONDS for name, days in days_from_now.items()}
    return jwt.encode({"sub": "east-role", **claims}, "the secret of another installation")


def save_peer(token: str, client_certificate: str = "") -> None:
    tls = {"ca_certificate": "", "client_certificate": client_certificate, "client_key": ""}
    peers.write("west", url="https://west.example", lineage_id="1", token=token, **tls)


def list_problems(rest: Rest, path: str = PROBLEMS) -> list[tuple[str, str]]:
    problems: list[Any] = rest.json(f"{path}?kind=credential")["problems"]
    return [(problem["details"]["cause"], problem["severity"]) for problem in problems]


@pytest.mark.parametrize(
    ("days", "causes"),
    [
        ({"iat": -80, "exp": 10}, []),
        ({"iat": -82, "exp": 8}, ["peer_token_expiring"]),
        ({"iat": -91, "exp": -1}, ["peer_token_expired"]),
        ({"iat": -0.9, "exp": 0.01}, []),
        ({"iat": -900}, []),
    ],
)
def test_token_for_a_peer_warns(rest: Rest, runs: Runs, days: dict[str, float], causes: list[str]) -> None:
    save_peer(sign(**days))
    runs.find()

    assert list_problems(rest) == [(cause, "warning") for cause in causes]


def test_token_without_a_time_of_issue_starts_when_it_is_saved(rest: Rest, runs: Runs) -> None:
    save_peer(sign(exp=10))

    runs.find(at_seconds=8.9 * DAY_SECONDS)
    assert not list_problems(rest)

    runs.find(at_seconds=9.1 * DAY_SECONDS)
    assert list_problems(rest)


def test_only_superusers_and_unscoped_webhooks_get_the_problem(rest: Rest, runs: Runs) -> None:
    rest.call("POST", "/admin/v2/namespaces/public/default/permissions/nina", ["admin"])
    hook = {"url": "http://127.0.0.1:1"}
    scoped = {**hook, "scope": "public"}
    assert rest.call("PUT", "/admin/v2/webhooks/team", {**scoped, "kinds": ["credential"]}).status_code == 400
    assert rest.call("PUT", "/admin/v2/webhooks/team", scoped).status_code == 200
    rest.call("PUT", "/admin/v2/webhooks/ops", hook)

    save_peer(sign(iat=-89, exp=1))
    runs.find()

    assert list_problems(rest)
    assert not list_problems(Rest("nina"))
    assert [delivery.webhook.name for delivery in WebhookDelivery.objects.all()] == ["ops"]

    save_peer("not-a-jwt")
    runs.find()

    assert list_problems(rest, f"{PROBLEMS}/history")
    assert not list_problems(Rest("nina"), f"{PROBLEMS}/history")
