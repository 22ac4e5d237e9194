"""Superusers, and nobody else, are warned of certificates and peers' tokens that expire."""

import shutil
import time
from collections.abc import Iterator
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any
from uuid import UUID

import jwt
import pytest
from django.db.models import F
from pytest_django.fixtures import Settings

from scalable.metadata.certificates import write_statuses
from scalable.metadata.controller import write_heartbeat
from scalable.metadata.replication import peers
from scalable.models import Node, Peer, WebhookDelivery
from scalable.node import certificates
from scalable.node.cluster_metrics import expiry_metrics
from scalable.services.access.tokens import issue_token
from scalable.wire.certificates import TlsFiles
from scalable.wire.transport import client_context
from tests.support.certificates import Authority, Issued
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
    return jwt.encode(
        {"sub": "east-role", **claims}, jwt.Key.load("the secret of another installation", "HS256")
    )


def save_peer(token: str, client_certificate: str = "") -> None:
    tls = {"ca_certificate": "", "client_certificate": client_certificate, "client_key": ""}
    peers.write("west", url="https://west.example", lineage_id="1", token=token, **tls)


def list_problems(rest: Rest, path: str = PROBLEMS) -> list[tuple[str, str]]:
    problems: list[Any] = rest.json(f"{path}?kind=credential")["problems"]
    return [(problem["details"]["cause"], problem["severity"]) for problem in problems]


def list_expiry_labels() -> list[dict[str, str]]:
    return [sample.labels for metric in expiry_metrics() for sample in metric.samples]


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
    assert list_expiry_labels() == ([{"peer": "west"}] if "exp" in days else [])


def test_token_without_a_time_of_issue_starts_when_it_is_saved(rest: Rest, runs: Runs) -> None:
    save_peer(sign(exp=10))

    runs.find(at_seconds=8.9 * DAY_SECONDS)
    assert not list_problems(rest)

    runs.find(at_seconds=9.1 * DAY_SECONDS)
    assert list_problems(rest)


def test_saving_the_same_token_again_does_not_end_the_warning(rest: Rest, runs: Runs) -> None:
    save_peer(issue_token(role="east", actor="test", ttl_seconds=10 * DAY_SECONDS).token)
    Peer.objects.update(updated_at=F("updated_at") + timedelta(days=9.2))
    runs.find(at_seconds=9.3 * DAY_SECONDS)

    assert list_problems(rest) == [("peer_token_expiring", "warning")]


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

    silence = {"kind": "credential", "seconds": 600, "note": "Ordered", "resources": ["/"]}
    assert rest.call("POST", f"{PROBLEMS}/silences", {**silence, "resources": ["public"]}).status_code == 400
    assert rest.call("POST", f"{PROBLEMS}/silences", silence).status_code == 200
    assert rest.json(f"{PROBLEMS}?kind=credential")["problems"][0]["silencedUntilMs"]
    assert not Rest("nina").json(f"{PROBLEMS}/silences")["silences"]

    save_peer("not-a-jwt")
    runs.find()

    assert list_problems(rest, f"{PROBLEMS}/history")
    assert not list_problems(Rest("nina"), f"{PROBLEMS}/history")


# Certificates, which expire in a day unless they are issued for a later time


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path, "authority")


@pytest.fixture
def served(authority: Authority) -> Iterator[Issued]:
    issued = authority.issue("node")
    paths = {"ca_file": str(authority.file), "cert_file": str(issued.cert), "key_file": str(issued.key)}
    certificates.serve("https", TlsFiles(**paths), partial(client_context, **paths))
    yield issued
    certificates.stop_serving("https")


def report(number: int = 1) -> None:
    write_heartbeat(UUID(int=number), f"https://node-{number}")
    Node.objects.update(heartbeat_at=F("heartbeat_at") + timedelta(hours=1))  # The test may be slow.
    write_statuses(UUID(int=number), certificates.read_statuses())


@pytest.mark.usefixtures("served")
def test_shared_certificate_is_one_problem_while_its_nodes_live(rest: Rest, runs: Runs) -> None:
    report(1)
    report(2)
    assert list_expiry_labels() == [{"node_url": f"https://node-{n}", "use": "https"} for n in (1, 2)]

    runs.find(at_seconds=0.7 * DAY_SECONDS)
    assert list_problems(rest) == []
    runs.find(at_seconds=0.9 * DAY_SECONDS)
    assert list_problems(rest) == [("certificate_expiring", "warning")]
    runs.find(at_seconds=1.1 * DAY_SECONDS)
    assert list_problems(rest) == [("certificate_expired", "critical")]

    Node.objects.update(heartbeat_at=F("heartbeat_at") - timedelta(days=1))
    runs.find(at_seconds=1.1 * DAY_SECONDS)
    assert list_problems(rest) == []


@pytest.mark.parametrize(("days", "is_reported"), [(-0.9, True), (-3, False)])
def test_issuer_warns_unless_it_expired_before_the_certificate_began(
    rest: Rest, runs: Runs, authority: Authority, served: Issued, days: float, is_reported: bool
) -> None:
    issuer = authority.issue("issuer", later=timedelta(days=days))
    served.cert.write_text(served.cert.read_text() + issuer.cert.read_text())
    report()
    runs.find()

    assert ("CN=issuer" in str(rest.json(PROBLEMS))) == is_reported


def test_half_written_certificate_is_called_incomplete(rest: Rest, runs: Runs, served: Issued) -> None:
    report()
    served.cert.write_text(served.cert.read_text()[:300])
    report()

    runs.find(at_seconds=0)
    runs.find(at_seconds=30)
    assert "a file is incomplete" in str(rest.json(PROBLEMS))


@pytest.mark.parametrize("fault", ["half-written", "mismatched", "missing", "expired", "not yet valid"])
def test_unusable_renewal_is_reported_if_it_lasts(
    rest: Rest, runs: Runs, authority: Authority, served: Issued, fault: str
) -> None:
    report()
    in_service = list(expiry_metrics())

    days = {"expired": -2, "not yet valid": 2}.get(fault, 0.5)
    authority.issue("node", later=timedelta(days=days))
    if fault == "half-written":
        served.cert.write_text(served.cert.read_text()[:300])
    elif fault == "mismatched":
        shutil.copy(authority.issue("other").key, served.key)
    elif fault == "missing":
        served.key.unlink()
    report()

    assert list(expiry_metrics()) == in_service
    runs.find(at_seconds=0)
    assert list_problems(rest) == []
    runs.find(at_seconds=30)
    assert list_problems(rest) == [("certificate_unusable", "warning")]

    authority.issue("node", later=timedelta(days=0.5))
    report()
    runs.find(at_seconds=40)

    assert list(expiry_metrics()) != in_service
    assert list_problems(rest) == []


@pytest.mark.parametrize("prefix", ["SCALABLE", "PULSAR"])
def test_files_for_outgoing_connections_are_reported(
    rest: Rest, runs: Runs, authority: Authority, settings: Settings, prefix: str
) -> None:
    issued = authority.issue("client", later=timedelta(days=-0.9))
    setattr(settings, f"{prefix}_TLS_CERT", str(issued.cert))
    report()
    runs.find(at_seconds=0)
    runs.find(at_seconds=30)
    assert list_problems(rest) == [("certificate_unusable", "warning")]

    setattr(settings, f"{prefix}_TLS_KEY", str(issued.key))
    report()
    runs.find(at_seconds=40)
    assert list_problems(rest) == [("certificate_expiring", "warning")]


def test_client_certificate_for_a_peer_warns(rest: Rest, runs: Runs, authority: Authority) -> None:
    save_peer(sign(), authority.issue("east").cert.read_text())

    runs.find()
    assert list_problems(rest) == []
    runs.find(at_seconds=0.9 * DAY_SECONDS)
    assert list_problems(rest) == [("certificate_expiring", "warning")]
