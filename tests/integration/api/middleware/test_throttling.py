"""Rate limits for REST requests and console logins."""

import time
from types import SimpleNamespace

import pytest
from django.contrib.auth.models import User
from django.test import Client
from pytest_django.fixtures import Settings

from scalable.api.core import logins
from scalable.api.core.throttling import MAX_CALLERS, RequestLimiter, address_key
from scalable.domain.errors import TooManyRequests
from scalable.models.audit import AuditEvent
from tests.support import plain_http
from tests.support.rest.client import NAMESPACE, Rest
from tools.sandbox import ProcessFactory

PASSWORD = "correct horse battery"


# Requests.


def test_caller_gets_a_burst_and_then_the_rate(settings: Settings) -> None:
    settings.SCALABLE_REQUESTS_PER_SECOND = 2
    now = 100.0
    limiter = RequestLimiter(lambda: now)
    for _ in range(4):
        limiter.admit("one")
    with pytest.raises(TooManyRequests) as rejected:
        limiter.admit("one")
    assert (rejected.value.limit, rejected.value.retry_after_seconds) == (2, 0.5)
    limiter.admit("other")
    now += 0.5
    limiter.admit("one")
    with pytest.raises(TooManyRequests):
        limiter.admit("one")


def test_bucket_count_is_bounded(settings: Settings) -> None:
    settings.SCALABLE_REQUESTS_PER_SECOND = 1
    limiter = RequestLimiter(lambda: 0.0)
    for number in range(MAX_CALLERS + 10):
        limiter.admit(str(number))
    assert len(limiter._meters) == MAX_CALLERS


@pytest.fixture
def low_rate_limit(settings: Settings) -> None:
    """Allow one request per caller."""
    settings.SCALABLE_REQUESTS_PER_SECOND = 0.001


def test_throttled_request_has_retry_after(db: None, low_rate_limit: None) -> None:
    assert Rest().call("GET", NAMESPACE).status_code == 200
    response = Rest().call("GET", NAMESPACE)
    assert (response.status_code, response.json()["code"]) == (429, "too_many_requests")
    assert int(response["Retry-After"]) >= 1
    assert Rest("system").call("GET", NAMESPACE).status_code == 200


def test_forbidden_requests_are_throttled(db: None, low_rate_limit: None) -> None:
    assert Rest("outsider").error("GET", NAMESPACE) == (403, "forbidden")
    assert Rest("outsider").error("GET", NAMESPACE) == (429, "too_many_requests")


def test_invalid_tokens_are_throttled(db: None, low_rate_limit: None) -> None:
    assert Rest(token="guess").error("GET", NAMESPACE) == (401, "unauthenticated")
    assert Rest(token="guess again").error("GET", NAMESPACE) == (429, "too_many_requests")


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(("behind", "statuses"), [("false", [401, 429, 429]), ("true", [401, 401, 429])])
def test_forwarded_address_is_trusted_only_behind_proxy(
    processes: ProcessFactory, behind: str, statuses: list[int]
) -> None:
    node = processes.node(SCALABLE_REQUESTS_PER_SECOND="0.001", SCALABLE_BEHIND_PROXY=behind)
    responses = [
        plain_http.get(
            f"{node.url}{NAMESPACE}",
            headers={"Authorization": "Bearer guess", "X-Forwarded-For": address},
            trust_env=False,
            timeout=25,
        )
        for address in ("10.0.0.1", "10.0.0.2", "10.0.0.3, 10.0.0.2")
    ]
    assert [response.status_code for response in responses] == statuses


# Logins.


@pytest.fixture
def ada(db: None, redis_url: str, settings: Settings) -> User:
    """Create a user and lower the login limits."""
    settings.SCALABLE_LOGIN_ATTEMPTS, settings.SCALABLE_LOGIN_ATTEMPTS_PER_ADDRESS = 3, 8
    return User.objects.create_user("ada", password=PASSWORD)


def log_in(name: str, password: str, address: str = "10.0.0.1") -> int:
    form = {"username": name, "password": password}
    return Client().post("/login", form, REMOTE_ADDR=address).status_code


def test_logins_are_throttled_by_name_and_address(ada: User) -> None:
    assert [log_in("ada", "wrong") for _ in range(4)] == [200, 200, 200, 429]
    assert log_in("ada", PASSWORD) == 429  # The correct password is rejected too.
    assert log_in("ada", PASSWORD, "10.0.0.2") == 302


def test_ipv6_logins_are_counted_per_64_network(ada: User) -> None:
    assert [log_in("ada", "wrong", f"2001:db8::{n}") for n in range(4)] == [200, 200, 200, 429]
    assert log_in("ada", PASSWORD, "2001:db8:0:1::1") == 302  # A different /64.


@pytest.mark.parametrize(
    ("address", "counted"),
    [
        ("10.0.0.1", "10.0.0.1"),
        ("::ffff:10.0.0.1", "10.0.0.1"),
        ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::/64"),
        ("fe80::1%eth0", "fe80::/64"),
        ("", ""),
        ("unknown", "unknown"),
    ],
)
def test_address_key(address: str, counted: str) -> None:
    assert address_key(address) == counted


@pytest.mark.parametrize("spelling", ["ada ", "\tada", "\uff41da", "ad\u1d43", "ada\u3000"])
def test_equivalent_usernames_share_a_counter(ada: User, spelling: str) -> None:
    assert [log_in("ada", "wrong") for _ in range(3)] == [200] * 3
    assert log_in(spelling, PASSWORD) == 429
    assert log_in(spelling, PASSWORD, "10.0.0.2") == 302  # The login form normalizes the name.


def test_successful_login_resets_counter(ada: User) -> None:
    assert [log_in("ada", "wrong") for _ in range(2)] == [200, 200]
    assert log_in("ada", PASSWORD) == 302
    assert [log_in("ada", "wrong") for _ in range(3)] == [200, 200, 200]


def test_another_user_cannot_reset_the_counter(ada: User) -> None:
    insider = Client()
    insider.force_login(User.objects.create_user("eve"))
    assert [log_in("ada", "wrong") for _ in range(2)] == [200, 200]
    response = insider.post("/login", {"username": "ada", "link_token": "junk"}, REMOTE_ADDR="10.0.0.1")
    assert response.status_code == 302
    assert log_in("ada", "wrong") == 429


def test_logins_are_throttled_per_address(ada: User) -> None:
    assert [log_in(f"name-{number}", "wrong") for number in range(9)] == [200] * 8 + [429]


def test_logins_work_and_are_throttled_without_redis(ada: User, settings: Settings) -> None:
    settings.SCALABLE_REDIS_URL = "redis://127.0.0.1:1/0"
    assert [log_in("ada", "wrong"), log_in("ada", PASSWORD)] == [200, 302]
    assert [log_in("ada", "wrong") for _ in range(5)] == [200, 200, 200, 429, 429]
    assert len(throttled_logins()) == 1
    assert [log_in(name, "wrong") for name in ("bob", "eve")] == [200, 429]  # The limit of the address.


def test_counters_of_a_process_expire_and_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    now = time.monotonic()
    monkeypatch.setattr(logins, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(logins, "MAX_LOCAL_WINDOWS", 2)
    counter = logins.AttemptCounter("redis://127.0.0.1:1/0")

    assert [counter.count(key, allowed=1) > 0 for key in "abaca"] == [False, False, True, False, True]
    assert not counter.count("b", allowed=1), "The least recently used key was forgotten."

    now += logins.WINDOW_SECONDS
    assert not counter.count("a", allowed=1)


def throttled_logins() -> list[tuple[str, str, str]]:
    events = AuditEvent.objects.filter(outcome="too_many_requests").order_by("pk")
    return list(events.values_list("actor", "action", "target"))


def test_only_first_throttled_login_is_audited(ada: User) -> None:
    for _ in range(6):
        log_in("ada", "wrong")
    assert throttled_logins() == [("anonymous", "login", "users/ada")]
    for number in range(6):
        log_in(f"name-{number}", "wrong")
    assert [target for *_, target in throttled_logins()] == ["users/ada", "users/(unknown)"]
    for _ in range(6):
        log_in("another", "wrong")
    log_in("ada", PASSWORD, "10.0.0.2")
    assert len(throttled_logins()) == 2


def test_throttled_login_has_retry_after(ada: User) -> None:
    for _ in range(3):
        log_in("ada", "wrong")
    response = Client().post("/login", {"username": "ada", "password": "x"}, REMOTE_ADDR="10.0.0.1")
    assert 1 <= int(response["Retry-After"]) <= 300
