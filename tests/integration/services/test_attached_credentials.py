"""Client certificates and OAuth2 for attached clusters: refusals, secrecy, renewal and problems."""

import json
import logging
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import httpx
import jwt
import pytest
from django.db import connections
from pytest_django.fixtures import Settings

from scalable.domain.errors import PulsarRefused
from scalable.domain.oauth2 import OAuth2Client
from scalable.metadata import attached, attached_credentials, credentials
from scalable.metadata.clock import database_now, milliseconds
from scalable.models import AttachedCluster, AuditEvent
from scalable.pulsar import oauth2
from scalable.pulsar.admin import PulsarAdmin
from scalable.services.attached import clusters
from scalable.services.diagnosis.credentials import find_credential_problems
from tests.support.certificates import Authority
from tests.support.locks import wait_for_lock_waiters
from tests.support.rest.client import Rest
from tests.support.scripted_issuer import LIFETIME_SECONDS, SECRET, ScriptedIssuer, run_issuer
from tests.support.simulated_pulsar import SimulatedPulsar

pytestmark = pytest.mark.django_db(transaction=True)

CLUSTER = "/admin/v2/scalable-attachments/prod"


class GuardedPulsar(SimulatedPulsar):
    """Remembers the last token and where each was sent, and refuses those in `revoked`."""

    token = ""
    revoked: tuple[str, ...] = ()

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.hosts_by_token: dict[str, set[str]] = defaultdict(set)
        super().__init__(monkeypatch)

    def answer(self, request: httpx.Request) -> httpx.Response:
        self.token = request.headers.get("Authorization", "").removeprefix("Bearer ")
        self.hosts_by_token[self.token].add(request.url.host)
        return httpx.Response(401) if self.token in self.revoked else super().answer(request)


@pytest.fixture
def issuer() -> Iterator[ScriptedIssuer]:
    with run_issuer() as server:
        yield server


@pytest.fixture
def pulsar(monkeypatch: pytest.MonkeyPatch) -> GuardedPulsar:
    return GuardedPulsar(monkeypatch)


def issue(directory: Path, *, hours_later: float = 0) -> dict[str, str]:
    issued = Authority(directory, "ca").issue("topics", later=timedelta(hours=hours_later))
    return {
        "adminUrl": "https://pulsar:8443",
        "clientCertificate": issued.cert.read_text(),
        "clientKey": issued.key.read_text(),
    }


def update(rest: Rest, body: dict[str, Any]) -> None:
    response = rest.call("POST", CLUSTER, body)
    assert response.status_code < 300, response.json()["reason"]


def refuse(rest: Rest, body: dict[str, Any]) -> str:
    response = rest.call("POST", CLUSTER, body)
    assert 400 <= response.status_code < 500
    assert SECRET not in response.content.decode()
    return str(response.json()["reason"])


def list_causes(pulsar: SimulatedPulsar) -> list[tuple[str, str]]:
    findings = find_credential_problems(now_ms=milliseconds(pulsar.now()))
    return [(finding.details["cause"], finding.severity) for finding in findings]


# Secrecy and refusals


def test_secrets_are_encrypted_hidden_and_rotated(
    rest: Rest,
    pulsar: GuardedPulsar,
    issuer: ScriptedIssuer,
    tmp_path: Path,
    settings: Settings,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.DEBUG)
    certificate = issue(tmp_path)
    update(rest, issuer.body | certificate)
    pulsar.run(10)

    cluster = rest.json(CLUSTER)
    assert (cluster["hasToken"], cluster["hasClientCertificate"]) == (False, True)
    assert cluster["oauth2"] == {
        "issuerUrl": issuer.url,
        "clientId": "topics",
        "audience": "pulsar",
        "scope": "",
    }

    row = AttachedCluster.objects.values().get()
    stored = [getattr(value, "ciphertext", value) for value in row.values()]
    visible = f"{cluster} {stored} {list(AuditEvent.objects.values())} {caplog.text}"
    for secret in (SECRET, "issued-1", certificate["clientKey"].splitlines()[2]):
        assert secret not in visible

    settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = "n" * 50, [settings.SECRET_KEY]
    assert credentials.rotate() == []
    settings.SECRET_KEY_FALLBACKS = []
    pulsar.run(LIFETIME_SECONDS // 2 + 20)
    assert attached.read_config("prod").tls_key_pem == certificate["clientKey"]
    assert (pulsar.token, issuer.forms[-1]["client_secret"]) == ("issued-2", SECRET)


@pytest.mark.parametrize("url", [{"adminUrl": "https://other"}, {"serviceUrl": "pulsar+ssl://other"}])
def test_new_url_needs_every_secret_again(
    rest: Rest, pulsar: GuardedPulsar, issuer: ScriptedIssuer, tmp_path: Path, url: dict[str, str]
) -> None:
    certificate = issue(tmp_path)
    update(rest, issuer.body | certificate)
    pulsar.requests.clear()

    assert "oauth2: it is required" in refuse(rest, url | {"clientKey": certificate["clientKey"]})
    assert "clientKey: it is required" in refuse(rest, url | issuer.body)
    assert "clientSecret" in refuse(rest, {"oauth2": {"issuerUrl": "https://other", "clientId": "topics"}})
    assert (pulsar.requests, len(issuer.forms)) == ([], 1)


def test_secret_of_a_concurrent_update_stays_with_its_url(
    pulsar: GuardedPulsar, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_cluster = attached.read_cluster

    with ThreadPoolExecutor(1) as pool:

        def read_and_let_rival_update(name: str) -> attached.ClusterRecord:
            monkeypatch.setattr(attached, "read_cluster", read_cluster)
            cluster = read_cluster(name)

            rival = pool.submit(clusters.update_cluster, name=name, admin_url="http://other", token="secret")
            pool.submit(connections.close_all)
            wait_for_lock_waiters(has_ended=rival.done)
            return cluster

        monkeypatch.setattr(attached, "read_cluster", read_and_let_rival_update)
        clusters.update_cluster(name="prod", ca_certificate="")

    assert pulsar.hosts_by_token["secret"] == {"other"}


def test_token_and_oauth2_replace_each_other(
    rest: Rest, pulsar: GuardedPulsar, issuer: ScriptedIssuer
) -> None:
    assert "either a token or oauth2" in refuse(rest, issuer.body | {"token": "fixed"})
    update(rest, {"token": "fixed"})
    update(rest, issuer.body)
    assert pulsar.token == "issued-1"
    before = attached_credentials.read("prod")

    update(rest, {"token": ""})
    assert before.renewal
    attached_credentials.write_renewal(before, before.renewal, token="of a poll that began earlier")
    pulsar.run(10)
    assert (pulsar.token, rest.json(CLUSTER)["oauth2"]) == ("", None)


@pytest.mark.usefixtures("pulsar")
def test_unusable_certificate_is_refused(rest: Rest, tmp_path: Path) -> None:
    good, other, expired = issue(tmp_path), issue(tmp_path), issue(tmp_path, hours_later=-25)
    paths = {
        "clientCertificate": str(tmp_path / "ca-topics.pem"),
        "clientKey": str(tmp_path / "ca-topics.key"),
    }

    assert "must be the PEM text" in refuse(rest, good | paths)
    assert "clientKey" in refuse(rest, good | {"clientKey": other["clientKey"]})
    assert "has expired" in refuse(rest, expired)
    assert "https" in refuse(rest, good | {"adminUrl": "http://pulsar:8080"})
    assert "pulsar+ssl" in refuse(rest, good | {"serviceUrl": "pulsar://pulsar"})
    combined = good["clientCertificate"] + good["clientKey"]
    assert "contains a private key" in refuse(rest, good | {"clientCertificate": combined})


# The issuer


def request_token(issuer: ScriptedIssuer) -> oauth2.AccessToken:
    client = OAuth2Client(issuer_url=issuer.url, client_id="topics", client_secret=SECRET)
    return oauth2.request_token(client, ca_pem="")


@pytest.mark.parametrize(
    ("status", "body", "reason"),
    [
        (401, json.dumps({"error": "invalid_client", "error_description": SECRET}), "id and secret"),
        (400, json.dumps({"error": SECRET}), "status 400"),
        (400, '{"error": ["a"]}', "status 400"),
        (307, "", "status 307"),
        (200, "7", "no usable token"),
        (200, '["access_token"]', "no usable token"),
        (200, "[" * 100_000, "no usable token"),
        (200, '{"access_token": "a\\r\\nHost: b"}', "no usable token"),
        (200, '{"access_token": "a", "expires_in": 1e999}', "no usable token"),
        (200, '{"access_token": "a", "expires_in": 1}', "at least 50 seconds"),
        (200, " " * 300_000, "exceeds"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_bad_answer_is_refused(issuer: ScriptedIssuer, status: int, body: str, reason: str) -> None:
    issuer.answer = (status, body)

    with pytest.raises(oauth2.IssuerError, match=reason) as caught:
        request_token(issuer)
    assert SECRET not in str(caught.value)
    assert len(issuer.forms) == 1


def test_issuer_cannot_name_another_plain_address(issuer: ScriptedIssuer) -> None:
    issuer.endpoint = f"http://localhost:{issuer.server_port}/token"

    with pytest.raises(oauth2.IssuerError, match="token endpoint"):
        request_token(issuer)
    assert issuer.forms == []


def test_trickling_issuer_is_given_up(issuer: ScriptedIssuer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(oauth2, "TIMEOUT_SECONDS", 0.5)
    issuer.trickles = True

    with pytest.raises(oauth2.IssuerError, match="did not answer"):
        request_token(issuer)


def test_lifetime_falls_back_to_the_tokens_claim(issuer: ScriptedIssuer) -> None:
    token = jwt.encode({"exp": round(time.time()) + 3_000}, jwt.Key.load("k" * 32, "HS256"))
    issuer.answer = (200, json.dumps({"access_token": token}))

    assert request_token(issuer).lifetime_ms == pytest.approx(3_000_000, abs=60_000)


# Renewal and problems


@pytest.mark.nightly
def test_token_is_renewed_at_half_of_its_lifetime(
    rest: Rest, pulsar: GuardedPulsar, issuer: ScriptedIssuer
) -> None:
    update(rest, issuer.body)
    pulsar.run(LIFETIME_SECONDS // 2)
    assert pulsar.token == "issued-1"

    pulsar.run(50)
    assert (pulsar.token, list_causes(pulsar)) == ("issued-2", [])
    form = {"grant_type": "client_credentials", "client_id": "topics", "client_secret": SECRET}
    assert issuer.forms == [form | {"audience": "pulsar"}] * 2


@pytest.mark.nightly
@pytest.mark.parametrize("poll_seconds", [10, 30])
def test_one_minute_token_outlasts_the_next_poll(
    rest: Rest, pulsar: GuardedPulsar, issuer: ScriptedIssuer, settings: Settings, poll_seconds: int
) -> None:
    settings.SCALABLE_ATTACHED_POLL_SECONDS = poll_seconds
    issuer.lifetime_seconds = 59
    update(rest, issuer.body)

    for _ in range(7):
        pulsar.run(10)
        renewal = attached_credentials.read("prod").renewal
        assert renewal is not None
        assert renewal.validity.expires_at_ms - milliseconds(database_now()) > (poll_seconds + 10) * 1_000


def test_one_minute_token_survives_a_failed_renewal(
    rest: Rest, pulsar: GuardedPulsar, issuer: ScriptedIssuer
) -> None:
    issuer.lifetime_seconds = 59
    update(rest, issuer.body)
    issuer.answer = (503, "")
    pulsar.run(30)
    assert len(issuer.forms) == 2

    issuer.answer = None
    pulsar.run(20)
    assert pulsar.token == "issued-3"


@pytest.mark.nightly
def test_long_job_goes_on_with_the_renewed_token(
    rest: Rest, pulsar: GuardedPulsar, issuer: ScriptedIssuer
) -> None:
    update(rest, issuer.body)

    with PulsarAdmin(attached.read_config("prod")) as admin:
        pulsar.run(LIFETIME_SECONDS // 2 + 20)
        pulsar.revoked = ("issued-1",)
        assert admin.request("GET", "brokers/version").text == "5.0.2"

        update(rest, issuer.body | {"adminUrl": "https://other"})
        pulsar.revoked = ("issued-2",)
        with pytest.raises(PulsarRefused):
            admin.request("GET", "brokers/version")
    assert pulsar.token == "issued-2"  # The new URL's token is not sent to the old one.


@pytest.mark.nightly
def test_failing_renewal_is_a_problem_until_it_succeeds(
    rest: Rest, pulsar: GuardedPulsar, issuer: ScriptedIssuer
) -> None:
    update(rest, issuer.body)
    issuer.answer = (401, '{"error": "invalid_client"}')

    pulsar.run(LIFETIME_SECONDS - 10)
    assert list_causes(pulsar) == [("pulsar_token_expiring", "warning")]
    assert rest.json(CLUSTER)["state"] == "CONNECTED"
    assert len(issuer.forms) == 4

    pulsar.run(30)
    assert list_causes(pulsar) == [("pulsar_token_expired", "critical")]
    assert "invalid_client" in rest.json(CLUSTER)["error"]

    issuer.answer = None
    pulsar.run(30)
    assert (list_causes(pulsar), rest.json(CLUSTER)["state"]) == ([], "CONNECTED")


@pytest.mark.nightly
def test_refused_token_is_replaced_early(rest: Rest, pulsar: GuardedPulsar, issuer: ScriptedIssuer) -> None:
    issuer.lifetime_seconds = 86_400
    update(rest, issuer.body)
    pulsar.revoked = ("issued-1",)

    pulsar.run(330)
    assert (rest.json(CLUSTER)["state"], len(issuer.forms)) == ("CONNECTED", 2)


def test_expiring_certificate_and_fixed_token_are_problems(
    rest: Rest, pulsar: GuardedPulsar, tmp_path: Path
) -> None:
    def sign(hours_left: int) -> str:
        expiry = round(time.time()) + hours_left * 3_600
        return jwt.encode({"iat": expiry - 100 * 3_600, "exp": expiry}, jwt.Key.load("k" * 32, "HS256"))

    update(rest, issue(tmp_path) | {"token": sign(50)})
    assert list_causes(pulsar) == []

    update(rest, issue(tmp_path, hours_later=-23) | {"token": sign(5)})
    assert list_causes(pulsar) == [("certificate_expiring", "warning"), ("pulsar_token_expiring", "warning")]
