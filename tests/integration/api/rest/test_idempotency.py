"""A request with an idempotency key runs once, and retries receive the same response."""

import threading

import httpx
import pytest

from scalable.domain.errors import IdempotencyKeyBusy, IdempotencyKeyReused
from scalable.models.audit import IdempotentRequest
from scalable.services import idempotency
from tests.support import plain_http
from tests.support.processes import LiveNode
from tests.support.rest.client import NAMESPACE, Orders, Rest, snapshot_rows
from tests.support.rest.idempotency import age_key, expire_keys, key_header

PATH = f"{NAMESPACE}/orders"


def test_retry_replays_response(rest: Rest) -> None:
    first = rest.call("PUT", PATH, {"owner": "ada"}, **key_header("one"))
    before = snapshot_rows()
    again = rest.call("PUT", PATH, {"owner": "ada"}, **key_header("one"))
    assert (first.status_code, again.status_code) == (204, 204)
    assert again["Idempotency-Replayed"] == "true"
    assert not first.has_header("Idempotency-Replayed")
    assert snapshot_rows() == before
    assert rest.error("PUT", PATH, {"owner": "ada"}) == (409, "topic_exists")  # without the key


def test_error_response_is_replayed(rest: Rest) -> None:
    path = f"{PATH}/split/9"
    assert rest.error("POST", path, **key_header("one")) == (404, "topic_not_found")
    rest.call("PUT", PATH)
    assert rest.error("POST", path, **key_header("one")) == (404, "topic_not_found")
    assert rest.error("POST", path, **key_header("two")) == (404, "segment_not_found")


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [("PUT", PATH, {"owner": "eve"}), ("PUT", f"{PATH}2", {}), ("PUT", f"{PATH}?numInitialSegments=2", {})],
)
def test_key_reuse_for_different_request_is_rejected(
    rest: Rest, method: str, path: str, body: object
) -> None:
    rest.call("PUT", PATH, {}, **key_header("one"))
    before = rest.json(NAMESPACE)
    assert rest.error(method, path, body, **key_header("one")) == (422, "idempotency_key_reused")
    assert rest.json(NAMESPACE) == before


def test_replay_includes_location_header(rest: Rest, orders: Orders) -> None:
    path = f"{PATH}/split/{orders.free}"
    first = rest.call("POST", path, Prefer="respond-async", **key_header("split"))
    again = rest.call("POST", path, Prefer="respond-async", **key_header("split"))
    assert (again.status_code, again.json(), again["Location"]) == (202, first.json(), first["Location"])


def test_keys_are_scoped_by_role(rest: Rest) -> None:
    rest.call("POST", f"/admin/v2/tenants/public/permissions/{'ada'}", ["admin"])
    assert rest.call("PUT", PATH, **key_header("one")).status_code == 204
    assert Rest("ada").error("PUT", PATH, **key_header("one")) == (409, "topic_exists")


@pytest.mark.parametrize("key", ["", "x" * 256, "ä", "a\tb"])
def test_invalid_key_is_rejected(rest: Rest, key: str) -> None:
    assert rest.error("PUT", PATH, **key_header(key)) == (400, "invalid_parameter")
    assert rest.call("GET", PATH).status_code == 404


def test_forbidden_request_reserves_no_key(rest: Rest) -> None:
    rest.call("PUT", PATH, **key_header("one"))
    assert Rest("nobody").error("PUT", PATH, **key_header("one")) == (403, "forbidden")
    assert IdempotentRequest.objects.count() == 1


def test_token_response_is_not_stored(rest: Rest) -> None:
    minted = [
        rest.call("POST", "/admin/v2/tokens", {"role": "r"}, **key_header("one")).json() for _ in range(2)
    ]
    assert minted[0]["id"] != minted[1]["id"]
    assert not IdempotentRequest.objects.exists()


def test_reads_ignore_keys(rest: Rest) -> None:
    assert rest.error("GET", PATH, **key_header("one")) == (404, "topic_not_found")
    rest.call("PUT", PATH)
    assert rest.call("GET", PATH, **key_header("one")).status_code == 200


# Limits and expiry.


def stored_keys() -> set[str]:
    return set(IdempotentRequest.objects.values_list("key", flat=True))


def test_expired_key_can_be_reused(rest: Rest) -> None:
    rest.call("PUT", PATH, **key_header("one"))
    expire_keys()
    assert rest.error("PUT", PATH, **key_header("one")) == (409, "topic_exists")
    expire_keys()
    assert idempotency.delete_expired_keys() == 1
    assert not IdempotentRequest.objects.exists()


def test_reserved_key_is_busy_until_timeout(rest: Rest) -> None:
    """Simulates a process that dies during the request."""
    assert isinstance(idempotency.begin(role="r", key="k", fingerprint="f"), int)
    with pytest.raises(IdempotencyKeyBusy):
        idempotency.begin(role="r", key="k", fingerprint="f")
    with pytest.raises(IdempotencyKeyReused):
        idempotency.begin(role="r", key="k", fingerprint="g")
    expire_keys()
    assert isinstance(idempotency.begin(role="r", key="k", fingerprint="g"), int)


def test_server_error_releases_key(rest: Rest) -> None:
    row_id = idempotency.begin(role="r", key="k", fingerprint="f")
    assert isinstance(row_id, int)
    idempotency.finish(row_id, status=503, body="{}", headers={})
    assert isinstance(idempotency.begin(role="r", key="k", fingerprint="f"), int)


def test_keys_per_role_are_limited(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idempotency, "MAX_KEYS", 2)
    for key in "ab":
        assert rest.call("PUT", f"{PATH}{key}", **key_header(key)).status_code == 204
    assert rest.error("PUT", PATH, **key_header("c")) == (503, "idempotency_keys_full")
    assert rest.call("PUT", f"{PATH}a", **key_header("a")).status_code == 204  # An existing key still works.
    expire_keys()
    assert rest.call("PUT", PATH, **key_header("c")).status_code == 204


def test_responses_older_than_an_hour_are_evicted(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idempotency, "MAX_KEYS", 4)
    monkeypatch.setattr(idempotency, "EVICT_BATCH_SIZE", 1)
    assert isinstance(idempotency.begin(role="admin", key="in work", fingerprint="f"), int)
    for key in ("oldest", "old", "young"):
        assert rest.call("PUT", f"{PATH}-{key}", **key_header(key)).status_code == 204
    for key, hours in (("oldest", 3), ("old", 2)):
        age_key(key, hours)
    assert rest.call("PUT", f"{PATH}1", **key_header("1")).status_code == 204
    assert stored_keys() == {"in work", "old", "young", "1"}
    assert rest.call("PUT", f"{PATH}2", **key_header("2")).status_code == 204
    assert stored_keys() == {"in work", "young", "1", "2"}
    assert rest.error("PUT", f"{PATH}3", **key_header("3")) == (503, "idempotency_keys_full")
    assert rest.call("PUT", f"{PATH}-young", **key_header("young"))["Idempotency-Replayed"] == "true"


def test_eviction_spares_other_roles(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idempotency, "MAX_KEYS", 1)
    row_id = idempotency.begin(role="r", key="theirs", fingerprint="f")
    assert isinstance(row_id, int)
    idempotency.finish(row_id, status=204, body="", headers={})
    age_key("theirs", 2)
    assert rest.call("PUT", PATH, **key_header("own")).status_code == 204
    assert rest.error("PUT", f"{PATH}2", **key_header("own 2")) == (503, "idempotency_keys_full")
    assert "theirs" in stored_keys()


def test_repeated_header_is_rejected(live_node: LiveNode) -> None:
    headers = [*live_node.headers.items(), ("Idempotency-Key", "one"), ("Idempotency-Key", "two")]
    response = httpx.put(f"{live_node.url}{PATH}", json={}, headers=headers, trust_env=False, timeout=25)
    assert (response.status_code, response.json()["code"]) == (400, "invalid_parameter")
    assert plain_http.get(f"{live_node.url}{PATH}", headers=live_node.headers, timeout=25).status_code == 404


@pytest.mark.slow
def test_concurrent_requests_run_once(live_node: LiveNode) -> None:
    responses: list[httpx.Response] = []

    def create() -> None:
        with httpx.Client(
            base_url=live_node.url, headers=live_node.headers, trust_env=False, timeout=25
        ) as client:
            headers = {"Idempotency-Key": "both"}
            responses.append(client.put(PATH, json={"a": "b"}, headers=headers, timeout=60))

    threads = [threading.Thread(target=create) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    codes = [response.json()["code"] if response.status_code != 204 else "" for response in responses]
    assert codes.count("") >= 1
    assert set(codes) <= {"", "idempotency_key_busy"}
    assert (
        sum("Idempotency-Replayed" not in response.headers for response in responses if not response.is_error)
        == 1
    )
    assert (
        plain_http.get(f"{live_node.url}{PATH}", headers=live_node.headers, timeout=25).json()["epoch"] == 0
    )
