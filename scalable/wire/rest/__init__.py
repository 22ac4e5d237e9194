"""The JSON responses of the REST API. The server, the OpenAPI schema and `Admin` all use these types.

Keys that end in `AtMs` hold Unix time in milliseconds, and null is None. A newer server may add keys.
"""

# ruff: noqa: F403

from scalable.wire.rest.access import *
from scalable.wire.rest.applications import *
from scalable.wire.rest.autoscaling import *
from scalable.wire.rest.capacity import *
from scalable.wire.rest.classic_topics import *
from scalable.wire.rest.cluster import *
from scalable.wire.rest.common import *
from scalable.wire.rest.configuration import *
from scalable.wire.rest.dependents import *
from scalable.wire.rest.diagnosis import *
from scalable.wire.rest.documents import *
from scalable.wire.rest.effects import *
from scalable.wire.rest.jobs import *
from scalable.wire.rest.messages import *
from scalable.wire.rest.migration import *
from scalable.wire.rest.policies import *
from scalable.wire.rest.pulsar import *
from scalable.wire.rest.replication import *
from scalable.wire.rest.reports import *
from scalable.wire.rest.schemas import *
from scalable.wire.rest.stats import *
from scalable.wire.rest.subscriptions import *
from scalable.wire.rest.topics import *
from scalable.wire.rest.transactions import *
from scalable.wire.rest.uploads import *
from scalable.wire.rest.webhooks import *
