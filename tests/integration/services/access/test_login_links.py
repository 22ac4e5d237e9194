"""Single-use login links."""

from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

from django.contrib.auth.models import User
from django.db import connection

from scalable.services.access import users

CALLERS = 4


def test_only_one_concurrent_caller_redeems_a_link(transactional_db: None) -> None:
    token = users.issue_login_link(user=User.objects.create_user("ada"), ttl_seconds=600)
    barrier = Barrier(CALLERS)

    def redeem(_: int) -> bool:
        try:
            connection.ensure_connection()
            barrier.wait(60)
            return users.redeem_login_link(token=token) is not None
        finally:
            connection.close()

    with ThreadPoolExecutor(CALLERS) as pool:
        assert sum(pool.map(redeem, range(CALLERS))) == 1


def test_invalid_links_are_rejected(db: None) -> None:
    user = User.objects.create_user("ada")
    replaced = users.issue_login_link(user=user, ttl_seconds=600)
    expired = users.issue_login_link(user=user, ttl_seconds=0)
    inactive = users.issue_login_link(user=User.objects.create_user("bob", is_active=False), ttl_seconds=600)
    for token in (replaced, expired, inactive, "", "\0\ud800"):
        assert users.redeem_login_link(token=token) is None
