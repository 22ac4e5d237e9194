"""Workers and replicators trust an authority that is added while they run."""

import asyncio
import shutil
from collections.abc import Callable
from functools import cache
from pathlib import Path

import httpx
import pytest

from scalable import replicator
from scalable.services.replication.remote import PeerConnection
from scalable.services.webhooks import delivery
from tests.support.certificates import LOCAL, Authority
from tests.support.receiver import receive_webhooks


def post_as_worker(url: str) -> None:
    asyncio.run(delivery._post(url, b"{}", {}))


def post_as_replicator(url: str) -> None:
    replicator._http_client(PeerConnection(url, "token")).post("", json={})


@pytest.mark.parametrize("post", [post_as_worker, post_as_replicator])
def test_changed_trust_store_is_read(
    post: Callable[[str], None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trust_store = Authority(tmp_path, "old").file
    monkeypatch.setenv("SSL_CERT_FILE", str(trust_store))
    monkeypatch.setattr(delivery, "_load_certificates", cache(delivery._load_certificates.__wrapped__))
    authority = Authority(tmp_path, "new")

    with receive_webhooks(authority.issue("receiver", *LOCAL)) as receiver:
        with pytest.raises(httpx.ConnectError, match="CERTIFICATE_VERIFY_FAILED"):
            post(receiver.url)

        shutil.copy(authority.file, trust_store)
        post(receiver.url)

    assert receiver.payloads == [{}]
