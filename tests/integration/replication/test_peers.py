"""Register peers, and protect their credentials."""

import logging
from pathlib import Path
from typing import Any

import httpx
import pytest
from django.core.management import CommandError, call_command
from django.db import connection

from scalable.cli.root import run
from scalable.client import Admin
from scalable.domain.errors import Forbidden, PeerInUse, PeerInvalid, SecretKeyRequired
from scalable.services.access.authorization import mint_token
from tests.support.replication import PEER_ROLE, TOPIC, Link, Site, Sites
from tests.support.services.replication import connect


def dump_database(site: Site) -> str:
    rows = []
    with site, connection.cursor() as cursor:
        for table in connection.introspection.table_names():
            cursor.execute(f"SELECT stored::text FROM {table} AS stored")
            rows += cursor.fetchall()
    return str(rows)


def test_unusable_peers_are_rejected_and_credentials_never_leak(
    sites: Sites, east: Site, west: Site, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    admin, token, other = connect(east), mint_token(role=PEER_ROLE), sites.add("other")
    connect(west).grant_on_namespace("public/default", PEER_ROLE, ["replicate"])
    connect(west).grant_on_namespace("public/default", "owner", ["admin"])
    other.handle = lambda request: (
        httpx.Response(500, json=dict.fromkeys(("code", "reason", "hint"), request.headers["Authorization"]))
        if request.url.path.startswith("/echo")
        else httpx.Response(200, text="<html>")
    )
    cases = [
        ({"url": "http://127.0.0.1:1"}, "request failed"),
        ({"url": "west.test"}, "http or https"),
        ({"url": "http://west.test:port"}, "http or https"),
        ({"url": f"http://user:{token}@west.test"}, "no credentials"),
        ({"url": other.url}, "not from a Scalable Topics server"),
        ({"url": f"{other.url}/echo"}, r"Bearer \*\*\*"),
        ({"url": east.url}, "is this installation"),
        ({"token": f"{token}x"}, "rejected the token"),
        ({"token": f"{token}\n"}, "malformed"),
        ({"token": mint_token(role="owner")}, "lacks the replicate permission"),
        ({"url": "https://west.test", "ca_certificate": "é"}, "caCertificate cannot be loaded"),
        ({"url": "https://west.test", "client_key": token}, "clientCertificate cannot be loaded"),
    ]
    responses: list[object] = []
    for changes, problem in cases:
        with pytest.raises(PeerInvalid, match=problem) as caught:
            admin.set_peer("west", **{"url": west.url, "token": token} | changes)
        responses.append(caught.value.to_json())
    assert admin.list_peers() == []

    admin.set_peer("west", url=f"{west.url}/", token=token)
    with pytest.raises(PeerInvalid, match="already registered as west"):
        admin.set_peer("twin", url=west.url, token=token)
    other.handle = other.serve
    with pytest.raises(PeerInvalid, match="different installation"):
        admin.set_peer("west", url=other.url, token=mint_token(role="admin"))
    assert admin.get_peer("west")["lineageId"] == connect(west).get_installation()["lineageId"]
    everything = f"{responses} {admin.list_peers()} {dump_database(east)} {caplog.text}"
    assert "peer.set" in everything
    assert token not in everything


@pytest.mark.nightly
def test_secret_key_rotation(east: Site, west: Site, link: Link, settings: Any) -> None:
    sent, old_key = east.produce(3), settings.SECRET_KEY
    settings.SECRET_KEY = "another key"
    link.drain()
    assert "SCALABLE_SECRET_KEY_FALLBACK" in connect(east).get_replication()["links"][0]["reason"]
    with east:
        with pytest.raises(CommandError, match="token of peer west"):
            call_command("rotate_credentials")
        settings.SECRET_KEY_FALLBACKS = [old_key]
        call_command("rotate_credentials")
    settings.SECRET_KEY_FALLBACKS = []
    link.drain()
    assert west.messages() == sent

    settings.SCALABLE_SECRET_KEY_CONFIGURED = False
    with pytest.raises(SecretKeyRequired):
        east.replicate_to(west)


def test_administrator_cannot_obtain_the_permission(east: Site, link: Link) -> None:
    connect(east).grant_on_tenant("public", "owner", ["admin"])
    owner = Admin(east.url, mint_token(role="owner"))
    with pytest.raises(Forbidden, match="replicate"):
        owner.grant_on_topic(TOPIC, "owner", ["replicate"])
    assert owner.list_peers() == []
    assert len(owner.get_replication()["links"]) == 1
    outsider = Admin(east.url, mint_token(role="outsider"))
    assert outsider.get_replication("public/default") == {"rules": [], "links": [], "nextOffset": None}


def test_detached_copy_has_a_new_identity_and_no_peers(east: Site, link: Link) -> None:
    admin = connect(east)
    before = admin.get_installation()
    with pytest.raises(PeerInUse):
        admin.delete_peer("west")
    with east:
        call_command("detach_installation")
    assert not set(before.values()) & set(admin.get_installation().values())
    assert (admin.list_peers(), admin.list_subscriptions(TOPIC)) == ([], [])


@pytest.mark.nightly
def test_commands(
    east: Site,
    west: Site,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("SCALABLE_URL", east.url)
    monkeypatch.setenv("SCALABLE_TOKEN", mint_token(role="admin"))
    (tmp_path / "token").write_text(mint_token(role="admin") + "\n")
    east.create_topic()
    for line, expected in [
        (f"peers set west {west.url} --peer-token-file {tmp_path}/token", "Saved"),
        ("replication enable public/default west --preview", "This adds a rule for public/default here"),
        ("replication enable public/default west --backlog-quota 500B", "Enabled"),
        ("-o json replication remove public/default west --preview", '"oldQuotaBytes": 500'),
        ("replication rules", "500"),
        ("replication pause public/default/orders west", "Paused"),
        ("replication status public/default", "paused"),
        ("replication resume public/default west", "Resumed"),
        ("peers list", "waiting"),
        ("replication remove public/default west --yes", "Removed"),
        ("peers delete west --yes", "Deleted"),
    ]:
        assert run(line.split()) == 0, line
        assert expected in "".join(capsys.readouterr()), line
