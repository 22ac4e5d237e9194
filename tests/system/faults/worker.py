"""The Celery app with the fault-injecting task from `tests.system.faults.jobs`."""

from tasks.app import app

app.conf.imports = ["tests.system.faults.jobs"]
