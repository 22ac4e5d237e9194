"""The errors that the server and the SDK share, and their JSON form.

To add an error, write one class in the module of its subject. The API, the SDK's exports and the table in
docs/reference/protocol.md follow from it. A docstring is optional: the table adds it to the hint.
"""

# ruff: noqa: F403

from scalable.domain.errors.access import *
from scalable.domain.errors.autoscaling import *
from scalable.domain.errors.base import *
from scalable.domain.errors.cluster import *
from scalable.domain.errors.configuration import *
from scalable.domain.errors.connections import *
from scalable.domain.errors.documents import *
from scalable.domain.errors.jobs import *
from scalable.domain.errors.limits import *
from scalable.domain.errors.messages import *
from scalable.domain.errors.migration import *
from scalable.domain.errors.pulsar import *
from scalable.domain.errors.replication import *
from scalable.domain.errors.requests import *
from scalable.domain.errors.schemas import *
from scalable.domain.errors.segments import *
from scalable.domain.errors.silences import *
from scalable.domain.errors.subscriptions import *
from scalable.domain.errors.topics import *
from scalable.domain.errors.transactions import *
from scalable.domain.errors.uploads import *
from scalable.domain.errors.webhooks import *

# The SDK imports `*` from here, which must not replace its own modules `schemas` and `transactions`.
# With a plain assignment, mypy would read the computed list as empty.
globals()["__all__"] = [
    name for name, value in globals().items() if isinstance(value, type) and issubclass(value, Exception)
]
