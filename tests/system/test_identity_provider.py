"""The API with the access tokens of an independent OpenID Connect provider."""

import asyncio
import time
from pathlib import Path

import httpx
import jwt
import pytest
from websockets.asyncio.client import ClientConnection, connect

from scalable.client import AsyncAdmin, AsyncProducer, AsyncStreamConsumer
from scalable.services.access.provider import PAUSE_SECONDS
from tests.support.oidc.provider import LOGINS_PER_ADDRESS, IdentityProvider
from tests.support.processes import ProcessFactory

pytestmark = pytest.mark.slow

ORDERS = "topic://public/default/orders"
ACCOUNTS = {"shop": {"groups": ["writers", "readers"]}, "admin": {"groups": ["admin"]}}


@pytest.fixture
def provider(
    processes: ProcessFactory, service_environment: dict[str, str], tmp_path: Path
) -> IdentityProvider:
    return IdentityProvider(processes, service_environment, tmp_path, ACCOUNTS)


async def watch(provider: IdentityProvider, token: str) -> ClientConnection:
    url = f"{provider.node.socket_url}/ws/v2/scalable/lookup/public/default/orders"
    socket = await connect(url, additional_headers={"Authorization": f"Bearer {token}"}, open_timeout=60)
    await socket.send('{"type": "hello", "protocol": 3}')
    assert "welcome" in str(await socket.recv())
    return socket


def http_client(provider: IdentityProvider) -> httpx.AsyncClient:
    return httpx.AsyncClient(base_url=provider.node.url, headers={"Connection": "close"}, timeout=60)


async def get_status(client: httpx.AsyncClient, token: str, path: str = "identity") -> int:
    return (await client.get(f"/admin/v2/{path}", headers={"Authorization": f"Bearer {token}"})).status_code


async def test_token_has_the_permissions_of_its_groups_until_they_are_revoked(
    provider: IdentityProvider,
) -> None:
    url, token = provider.node.url, provider.token("shop")
    async with (
        AsyncAdmin(url, provider.node.admin_token) as admin,
        http_client(provider) as client,
    ):
        await admin.create_topic(ORDERS)
        await admin.grant_on_topic(ORDERS, "writer", ["produce"])
        await admin.grant_on_topic(ORDERS, "reader", ["consume"])
        await admin.set_role_mapping("group", "writers", "writer")
        await admin.set_role_mapping("group", "readers", "reader")
        async with (
            AsyncStreamConsumer(url, ORDERS, "billing", token=token) as consumer,
            AsyncProducer(url, ORDERS, token=token) as producer,
        ):
            await producer.send("key", b"value")
            assert (await anext(aiter(consumer))).value == b"value"
        assert await get_status(client, provider.token("admin"), "users") == 403
        assert await get_status(client, provider.token("shop", audience="https://other.example")) == 401

        socket = await watch(provider, token)
        await admin.remove_role_mapping("group", "writers")
        await socket.wait_closed()
        assert socket.close_code == 4401
        assert await get_status(client, token, "scalable/public/default/orders") == 200

        socket = await watch(provider, token)
        await admin.update_user("oidc:shop", active=False)
        await socket.wait_closed()
        assert socket.close_code == 4401
        assert await get_status(client, provider.token("shop")) == 401


@pytest.mark.nightly
@pytest.mark.expected_errors("Service Unavailable: /admin/v2/identity")
async def test_keys_rotate_and_forged_tokens_cannot_flood_the_provider(provider: IdentityProvider) -> None:
    old = provider.token("shop")
    async with http_client(provider) as client:
        assert await get_status(client, old) == 200
        provider.stop()
        _, claims, signature = old.split(".")
        headers = (f'{{"alg": "RS256", "kid": "{number}"}}'.encode() for number in range(60))
        forged = [f"{jwt.utils.base64url_encode(header).decode()}.{claims}.{signature}" for header in headers]
        assert await get_status(client, forged[0]) == 503
        assert await get_status(client, old) == 200
        metrics = await client.get("/metrics", headers=provider.node.headers)
        assert "scalable_identity_provider_failing 1.0" in metrics.text

        started_at = time.monotonic()
        provider.start()
        new = provider.token("shop")
        statuses = await asyncio.gather(*(get_status(client, token) for token in (*forged, new)))
        assert statuses == [*[401] * len(forged), 200]
        assert provider.count_key_downloads() <= (time.monotonic() - started_at) / PAUSE_SECONDS + 1
        assert await get_status(client, old) == 401


@pytest.mark.nightly
async def test_anonymous_client_can_start_only_so_many_logins(provider: IdentityProvider) -> None:
    async with http_client(provider) as client:
        foreign = await client.get("/oidc/login", headers={"Sec-Fetch-Site": "cross-site"})
        assert foreign.headers["Location"] == "/login"
        state = httpx.URL((await client.get("/oidc/login")).headers["Location"]).params["state"]
        callback = f"/oidc/callback?code=guess&state={state}"
        assert "did not confirm" in (await client.get(callback)).text
        assert "already used" in (await client.get(callback)).text
        statuses = [(await client.get("/oidc/login")).status_code for _ in range(LOGINS_PER_ADDRESS)]
        assert statuses == [*[302] * (LOGINS_PER_ADDRESS - 1), 429]
