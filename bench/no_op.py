"""A minimal Celery task for measuring the queue's round-trip time."""

import redis
from celery import shared_task
from django.conf import settings

REPLY_KEY = "bench:no-op"


@shared_task
def reply() -> None:
    with redis.Redis.from_url(settings.SCALABLE_REDIS_URL) as client:
        client.rpush(REPLY_KEY, "done")
