"""Send and expire idempotency keys."""

from django.db import connection


def key_header(key: str) -> dict[str, str]:
    return {"Idempotency_Key": key}


def expire_keys() -> None:
    with connection.cursor() as cursor:
        cursor.execute("UPDATE scalable_idempotentrequest SET expires_at = clock_timestamp()")


def age_key(key: str, hours: int) -> None:
    aged = "UPDATE scalable_idempotentrequest SET expires_at = expires_at - make_interval(hours => %s)"
    with connection.cursor() as cursor:
        cursor.execute(f"{aged} WHERE key = %s", (hours, key))
