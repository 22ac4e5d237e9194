"""Compression of static files and JSON."""

import gzip

import pytest
from django.test import Client

GZIP = {"Accept-Encoding": "gzip"}
SCRIPT = "/static/webui/js/kit/api.js"


@pytest.mark.parametrize("path", [SCRIPT, "/static/webui/css/components.css", "/openapi.json"])
def test_text_is_compressed_on_request(admin_client: Client, path: str) -> None:
    compressed = admin_client.get(path, headers=GZIP)
    assert gzip.decompress(compressed.getvalue()) == admin_client.get(path).getvalue()


def test_compressed_file_can_be_revalidated(admin_client: Client) -> None:
    first = admin_client.get(SCRIPT, headers=GZIP)
    assert first.getvalue()
    assert admin_client.get(SCRIPT, headers=GZIP | {"If-None-Match": first["ETag"]}).status_code == 304


def test_pages_with_secrets_are_not_compressed(admin_client: Client) -> None:
    assert "Content-Encoding" not in admin_client.get("/topics", headers=GZIP)


def test_small_response_is_not_compressed(admin_client: Client) -> None:
    response = admin_client.get(
        "/admin/v2/namespaces/public/default/scalableTopicAutoScalePolicy/effective", headers=GZIP
    )
    assert response.json()["policy"]
    assert "Content-Encoding" not in response
