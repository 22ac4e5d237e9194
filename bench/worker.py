"""The Celery application, extended with the benchmarks' no-op task."""

from tasks.app import app

app.conf.imports = [*app.conf.imports, "bench.no_op"]
