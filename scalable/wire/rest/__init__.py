"""The JSON responses of the REST API. The server, the OpenAPI schema and `Admin` all use these types.

Keys that end in `AtMs` hold Unix time in milliseconds, and null is None. A newer server may add keys.
"""

# ruff: noqa: F403, F405

import pkgutil
from importlib import import_module
from typing import TYPE_CHECKING

# The types load on first use. Most commands name them only in annotations, which are not evaluated.
if TYPE_CHECKING:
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
    from scalable.wire.rest.parameters import *
    from scalable.wire.rest.policies import *
    from scalable.wire.rest.pulsar import *
    from scalable.wire.rest.queue_jobs import *
    from scalable.wire.rest.replication import *
    from scalable.wire.rest.reports import *
    from scalable.wire.rest.schemas import *
    from scalable.wire.rest.stats import *
    from scalable.wire.rest.subscriptions import *
    from scalable.wire.rest.topics import *
    from scalable.wire.rest.transactions import *
    from scalable.wire.rest.uploads import *
    from scalable.wire.rest.webhooks import *
else:

    def _load() -> dict[str, object]:
        for module in pkgutil.iter_modules(__path__):
            members = vars(import_module(f"{__name__}.{module.name}"))
            globals().update({name: value for name, value in members.items() if not name.startswith("_")})
        return globals()

    def __getattr__(name: str) -> object:
        if name == "__all__":  # For `import *`
            return [name for name in _load() if not name.startswith("_")]
        if name.startswith("_") or name not in _load():
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return globals()[name]

    def __dir__() -> list[str]:
        return sorted(_load())
