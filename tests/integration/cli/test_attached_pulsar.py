"""The `pulsar` commands, and the clients' view of an attached topic."""

from functools import partial
from pathlib import Path

import pytest

from launch.embedded.pulsar import VERSION
from tests.support.attached import poll
from tests.support.certificates import Authority
from tests.support.classic_topics import ClassicTopics
from tests.support.cli import Command
from tests.support.pulsar import PulsarCluster
from tests.support.scripted_issuer import SECRET, run_issuer


@pytest.mark.nightly
def test_attach_use_and_detach(
    command: Command, pulsar_cluster: PulsarCluster, pulsar_namespace: str, tmp_path: Path
) -> None:
    command = partial(command, "-o", "json")
    with pulsar_cluster.admin() as admin:
        admin.request("PUT", f"scalable/{pulsar_namespace}/a:b=c")
    topic, token = f"pulsar.prod.{pulsar_namespace}/a:b=c", tmp_path / "token"
    token.write_text("secret\n")
    assert command("pulsar", "attach", "prod", "http://127.0.0.1:1").error["code"] == "invalid_parameter"
    command("pulsar", "attach", "prod", pulsar_cluster.admin_url, "--namespace", pulsar_namespace)
    command("pulsar", "update", "prod", "--pulsar-token-file", str(token))
    poll()
    cluster = command("pulsar", "get", "prod").body
    assert (cluster["hasToken"], cluster["topics"], cluster["error"]) == (True, 1, None)
    assert cluster["allows"] == []
    allow = ("--allow", "messages", "--service-url", pulsar_cluster.service_url)
    command("pulsar", "update", "prod", *allow, "--pulsar-token-file", str(token))
    assert command("pulsar", "get", "prod").body["allows"] == ["messages"]
    command("pulsar", "update", "prod", "--allow-nothing")
    assert command("pulsar", "get", "prod").body["allows"] == []
    command("pulsar", "set-mode", topic, "advise")
    assert command("pulsar", "get-mode", topic).body["mode"] == "advise"
    assert "pulsar-client produce" in command("produce", topic, "-m", "hello").error["hint"]
    assert "pulsar-client consume" in command("consume", topic, "-s", "billing").error["hint"]
    command("pulsar", "detach", "prod", "--yes")
    poll()
    assert command("pulsar", "list").body == []


@pytest.mark.nightly
@pytest.mark.slow
def test_versions_are_listed_and_the_upgrade_can_be_confirmed(
    command: Command, pulsar_cluster: PulsarCluster, pulsar_namespace: str
) -> None:
    command("pulsar", "attach", "prod", pulsar_cluster.admin_url, "--namespace", pulsar_namespace)
    assert VERSION in command("pulsar", "list").out

    for option, is_confirmed in [("--brokers-upgraded", True), ("--no-brokers-upgraded", False)]:
        command("pulsar", "update", "prod", option)
        assert command("-o", "json", "pulsar", "get", "prod").body["brokersUpgraded"] is is_confirmed


@pytest.mark.nightly
@pytest.mark.slow
def test_oauth2_secret_and_certificate_are_read_from_files(
    command: Command, pulsar_cluster: PulsarCluster, pulsar_namespace: str, tmp_path: Path
) -> None:
    command = partial(command, "-o", "json")
    secret = tmp_path / "secret"
    secret.write_text(f"{SECRET}\n")

    with run_issuer() as issuer:
        command(
            *("pulsar", "attach", "prod", pulsar_cluster.admin_url, "--namespace", pulsar_namespace),
            *("--oauth2-issuer", issuer.url, "--oauth2-client-id", "topics"),
            *("--oauth2-secret-file", str(secret), "--oauth2-scope", "pulsar admin"),
        )
    assert command("pulsar", "get", "prod").body["oauth2"]["clientId"] == "topics"
    assert [(form["client_secret"], form["scope"]) for form in issuer.forms] == [(SECRET, "pulsar admin")]

    # The server checks the certificate, then the key, and only then asks the issuer, which has stopped.
    issued = Authority(tmp_path, "ca").issue("topics")
    refusal = command(
        *("pulsar", "update", "prod", "--admin-url", "https://127.0.0.1:1"),
        *("--pulsar-cert-file", str(issued.cert), "--pulsar-key-file", str(issued.key)),
        *("--oauth2-issuer", issuer.url, "--oauth2-client-id", "topics", "--oauth2-secret-file", str(secret)),
    )
    assert "the issuer cannot be reached" in refusal.error["reason"]


@pytest.mark.nightly
@pytest.mark.slow
def test_classic_topics_are_shown_and_a_namesake_warns_on_deletion(
    command: Command, pulsar_cluster: PulsarCluster, pulsar_namespace: str
) -> None:
    topic = f"pulsar.prod.{pulsar_namespace}/events"
    with ClassicTopics(pulsar_cluster, pulsar_namespace) as classic:
        classic.create("events", partitions=2)
        classic.leave_backlog("events", messages=3)
        classic.admin.request("PUT", f"scalable/{pulsar_namespace}/events")
    command("pulsar", "attach", "prod", pulsar_cluster.admin_url, "--namespace", pulsar_namespace)
    command("pulsar", "update", "prod", "--allow", "topics")
    poll()

    (row,) = command("-o", "json", "pulsar", "classic", "list", "--sort", "backlog").body
    assert (row["name"], row["partitionCount"]) == ("events", 2)
    assert "events" in command("pulsar", "classic", "list").out
    assert "etl" in command("pulsar", "classic", "get", topic).out
    assert "A classic topic has the same name" in command("topics", "delete", topic, "--yes").err


@pytest.mark.nightly
@pytest.mark.slow
def test_update_neither_takes_a_typo_nor_drops_a_namespace_unasked(
    command: Command, pulsar_cluster: PulsarCluster, pulsar_namespace: str
) -> None:
    command = partial(command, "-o", "json")
    update = partial(command, "pulsar", "update", "prod", "--namespace")
    with pulsar_cluster.admin() as admin:
        admin.request("PUT", f"scalable/{pulsar_namespace}/orders")
    command("pulsar", "attach", "prod", pulsar_cluster.admin_url, "--namespace", pulsar_namespace)
    poll()

    for typo in (f"{pulsar_namespace}p", f"p{pulsar_namespace}"):
        assert f"Pulsar has no namespace {typo}" in update(typo).error["reason"]
    assert update("public/default").error["code"] == "namespaces_removed"
    assert command("pulsar", "get", "prod").body["namespaces"] == [pulsar_namespace]

    update("public/default", "--force")
    assert command("pulsar", "get", "prod").body["namespaces"] == ["public/default"]
