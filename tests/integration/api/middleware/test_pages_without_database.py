"""Console pages during a database outage."""

from collections.abc import Iterator

import psycopg
import pytest
from django.conf import settings
from django.db import connection
from django.test import Client
from django.urls import reverse

PAGES = ["/login", "/topics", "/cluster", "/topics/public/default/orders", "/manage/"]


@pytest.fixture
def locked_sessions(transactional_db: None) -> Iterator[None]:
    """Make session lookups fail with a lock timeout."""
    config = connection.settings_dict
    with psycopg.connect(
        dbname=config["NAME"],
        user=config["USER"],
        password=config["PASSWORD"],
        host=config["HOST"],
        port=config["PORT"],
    ) as holder:
        holder.execute("LOCK TABLE django_session IN ACCESS EXCLUSIVE MODE")
        with connection.cursor() as cursor:
            cursor.execute("SET lock_timeout = '50ms'")
        try:
            yield
        finally:
            holder.rollback()
            with connection.cursor() as cursor:
                cursor.execute("RESET lock_timeout")


@pytest.mark.nightly
@pytest.mark.parametrize("path", PAGES)
def test_pages_return_503_without_database(locked_sessions: None, path: str) -> None:
    client = Client(raise_request_exception=False)
    client.cookies[settings.SESSION_COOKIE_NAME] = 32 * "a"
    response = client.get(path, headers={"Accept": "text/html"})
    assert (response.status_code, response["Retry-After"]) == (503, "1")
    page = response.content.decode()
    assert "The database is unavailable" in page
    assert "Traceback" not in page
    assert "script-src 'self'" in response["Content-Security-Policy"]
    as_json = client.get(path)
    assert (as_json.status_code, as_json.json()["code"], as_json["Retry-After"]) == (503, "unavailable", "1")


def test_livez_and_favicon_need_no_database(locked_sessions: None) -> None:
    client = Client(raise_request_exception=False)
    assert client.get("/livez").status_code == 200
    assert client.get(reverse("webui:favicon")).status_code == 302
