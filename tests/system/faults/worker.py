"""A Celery worker whose drivers strike themselves where an operation says so: see `tests.system.faults.jobs`."""

from tasks.app import app

app.conf.imports = ["tests.system.faults.jobs"]
