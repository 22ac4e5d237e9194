"""Nodes behind nginx, with TLS and a path prefix."""

import re
import ssl
from collections.abc import Callable
from pathlib import Path

import httpx
import jwt
import pytest
from django.contrib.auth.models import User
from django.urls import reverse
from websockets.sync.client import connect
from websockets.typing import Origin

from launch.ports import free_port
from scalable.client import Admin, Producer, QueueConsumer, StreamConsumer
from scalable.wire.transport import client_context
from tests.support.certificates import LOCAL, Authority
from tests.support.leaders import make_leader
from tests.support.processes import ProcessFactory, token
from tests.system.deploy.programs import read_configuration, start_nginx
from tools.sandbox import TOKEN_SECRET

pytestmark = pytest.mark.slow

TOPIC = "topic://public/default/orders"
TOPIC_PATH = "/admin/v2/scalable/public/default/orders"
WAIT_SECONDS = 60
Serve = Callable[[str], str]


@pytest.fixture
def authority(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Authority:
    authority = Authority(tmp_path, "authority")
    monkeypatch.setenv("SCALABLE_TLS_CA", str(authority.file))
    return authority


@pytest.fixture
def tls(authority: Authority) -> ssl.SSLContext:
    return client_context(ca_file=str(authority.file))


@pytest.fixture
def serve(processes: ProcessFactory, authority: Authority, tmp_path: Path) -> Serve:
    """A function that starts a node and its nginx under a prefix, and returns the public URL."""
    certificate = authority.issue("proxy", *LOCAL)

    def start(prefix: str) -> str:
        port = free_port()
        url = f"https://127.0.0.1:{port}{prefix}"
        node = processes.node(SCALABLE_NODE_URL=url, SCALABLE_BEHIND_PROXY="true")
        assert httpx.get(f"{node.url}/livez", timeout=WAIT_SECONDS).status_code == 200
        site = read_configuration(
            "nginx/scalable-topics.conf",
            {
                "/mq": prefix,
                "127.0.0.1:8080": node.url.removeprefix("http://"),
                "listen 443": f"listen 127.0.0.1:{port}",
                "/etc/scalable-topics/node.pem": certificate.cert,
                "/etc/scalable-topics/node.key": certificate.key,
            },
        )
        start_nginx(processes, tmp_path, site=site, port=port)
        return url

    return start


def test_clients_work_below_the_prefix(serve: Serve, tls: ssl.SSLContext) -> None:
    leader, other = serve("/mq"), serve("/apps/second")
    # An identity provider's token can list hundreds of groups.
    secret = jwt.encode({"sub": "admin", "groups": ["g" * 36] * 1_000}, jwt.Key.load(TOKEN_SECRET, "HS256"))
    with Admin(other, secret) as admin:
        admin.create_topic(TOPIC)
        make_leader(leader, TOPIC)
        with (
            StreamConsumer(leader, TOPIC, "first", secret) as first,
            StreamConsumer(other, TOPIC, "redirected", secret) as redirected,
            QueueConsumer(other, TOPIC, "queue", secret) as queue,
            Producer(other, TOPIC, secret) as producer,
        ):
            producer.send("key", b"value")
            for consumer in (first, redirected, queue):
                assert consumer.receive(WAIT_SECONDS).value == b"value"
            # Only the leader knows the state, so the other node must forward the request.
            (member,) = admin.get_assignments(TOPIC, "redirected")["consumers"]
            assert member["session"] == "CONNECTED"

    headers = {"Authorization": f"Bearer {secret}", "Prefer": "respond-async"}
    with httpx.Client(base_url=leader, headers=headers, verify=tls, timeout=WAIT_SECONDS) as http:
        for accepted in (
            http.post(f"{TOPIC_PATH}/split/0"),
            http.post("/admin/v2/jobs", json={"kind": "compact"}),
        ):
            assert http.get(accepted.url.join(accepted.headers["Location"])).status_code == 200
        assert http.get(reverse("openapi")).json()["servers"] == [{"url": "/mq"}]
        assert http.delete(f"{TOPIC_PATH}%2Fsubscriptions%2Ffirst").json()["code"] == "invalid_name"


@pytest.mark.nightly
def test_upload_can_exceed_the_limit_of_other_bodies(serve: Serve, tls: ssl.SSLContext) -> None:
    headers = {"Authorization": f"Bearer {token('admin')}"}
    with httpx.Client(base_url=serve("/mq"), headers=headers, verify=tls, timeout=WAIT_SECONDS) as http:
        http.put(TOPIC_PATH)
        content = (b"x" * 2**20 + b"\n") * 18
        assert http.put(f"{TOPIC_PATH}/uploads/u?format=lines", content=content).json()["stored"] == 18


@pytest.mark.nightly
def test_pages_stay_below_the_prefix(serve: Serve, tls: ssl.SSLContext) -> None:
    prefix = "/topics"  # This is also the path of a page.
    url = serve(prefix)
    origin = url.removesuffix(prefix)
    User.objects.create_superuser("ada", password="a long password")
    with Admin(url, token("admin")) as admin:
        admin.create_topic(TOPIC)
    headers = {"Accept": "text/html", "Origin": origin}
    with httpx.Client(headers=headers, verify=tls, follow_redirects=True, timeout=WAIT_SECONDS) as browser:
        login = browser.get(url)
        assert (login.url.path, login.url.params["next"]) == (f"{prefix}/login", f"{prefix}/")
        form = {
            "username": "ada",
            "password": "a long password",
            "csrfmiddlewaretoken": browser.cookies["csrftoken"],
        }
        pages = [login, browser.post(f"{url}/login", data=form)]
        assert [cookie.path for cookie in browser.cookies.jar] == [f"{prefix}/"] * 2
        pages += [browser.get(url + path) for path in ("/topics/public/default/orders", "/docs", "/manage/")]
        assert [page.status_code for page in pages] == [200] * len(pages)

        links = {link for page in pages for link in re.findall(r'(?:href|src|action)="(/[^"]*)"', page.text)}
        assert [link for link in links if not f"{link}/".startswith(f"{prefix}/")] == []
        assert {browser.head(origin + link).status_code for link in links if "/static/" in link} == {200}

        cookie = {"Cookie": pages[-1].request.headers["Cookie"]}
        watch_url = f"wss{url.removeprefix('https')}/ws/v2/scalable/lookup/public/default/orders"
        with connect(
            watch_url,
            ssl=tls,
            origin=Origin(origin),
            additional_headers=cookie,
            proxy=None,
            open_timeout=WAIT_SECONDS,
        ) as watch:
            assert watch.ping().wait(WAIT_SECONDS)

        logout = browser.post(f"{url}/logout", data={"csrfmiddlewaretoken": browser.cookies["csrftoken"]})
        assert logout.url == f"{url}/login"
