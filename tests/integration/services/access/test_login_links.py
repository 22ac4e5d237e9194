"""Single-use login links."""

from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

from django.contrib.auth.models import User
from django.db import connection

from scalable.services.access import login_links

CALLERS = 4


def test_only_one_concurrent_caller_redeems_a_link(transactional_db: None) -> None:
    token = login_links.issue(user=User.objects.create_user("ada"), ttl_seconds=600)
    barrier = Barrier(CALLERS)

    def redeem(_: int) -> bool:
        try:
            connection.ensure_connection()
            barrier.wait(60)
            return login_links.redeem(token=token) is not None
        finally:
            connection.close()

    with ThreadPoolExecutor(CALLERS) as pool:
        assert sum(pool.map(redeem, range(CALLERS))) == 1


def test_invalid_links_are_rejected(db: None) -> None:
    user = User.objects.create_user("ada")
    replaced = login_links.issue(user=user, ttl_seconds=600)
    expired = login_links.issue(user=user, ttl_seconds=0)
    inactive = login_links.issue(user=User.objects.create_user("bob", is_active=False), ttl_seconds=600)
    for token in (replaced, expired, inactive, "", "\0\ud800"):
        assert login_links.redeem(token=token) is None
