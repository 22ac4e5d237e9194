"""Baseline for notification latency: one durable commit and one Redis pub/sub message."""

import time

import psycopg
import redis

from tools.bench.harness import Bench

ROW = bytes(200)
CHANNEL = "bench:notify"


class CommitAndNotify:
    def __init__(self, bench: Bench) -> None:
        self._database = psycopg.connect(bench.database_url, autocommit=True)
        self._database.execute("CREATE TABLE bench_notify (id bigserial PRIMARY KEY, value bytea)")
        self._publisher = redis.Redis.from_url(bench.redis_url)
        self._subscriber = redis.Redis.from_url(bench.redis_url).pubsub()  # type: ignore[no-untyped-call]
        self._subscriber.subscribe(CHANNEL)
        self._subscriber.get_message(timeout=5)

    def once(self) -> float:
        """Commit a row, publish a message and receive it. Return the elapsed seconds."""
        started = time.perf_counter()
        self._database.execute("INSERT INTO bench_notify (value) VALUES (%s)", [ROW])
        self._publisher.publish(CHANNEL, b"1")
        self._subscriber.get_message(timeout=5)
        return time.perf_counter() - started

    def close(self) -> None:
        self._database.execute("DROP TABLE bench_notify")
        self._database.close()
        self._subscriber.close()
        self._publisher.close()
