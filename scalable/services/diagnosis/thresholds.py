"""Read and change the thresholds of a topic or namespace."""

from collections.abc import Mapping

from django.db import transaction

from scalable.domain.configuration.settings import SETTINGS
from scalable.domain.configuration.values import Quantity
from scalable.domain.diagnosis.problems import Thresholds
from scalable.domain.errors import InvalidParameter
from scalable.domain.names import SettingScope
from scalable.metadata import overrides
from scalable.services import audit
from scalable.services.quotas import to_json

MAY_BE_ZERO = {
    setting.field
    for setting in SETTINGS.values()
    if isinstance(setting.type, Quantity) and setting.type.minimum == 0
}
"""At zero, the other thresholds would make a problem of every topic."""


def get_thresholds(*, scope: SettingScope) -> tuple[Mapping[str, int], Mapping[str, int], Thresholds]:
    """Return the scope's own values, those of a topic's namespace, and those in effect.

    Raises TopicNotFound or NamespaceNotFound.
    """
    stored = overrides.read(scope, "thresholds")
    inherited = stored.namespace if stored.level == "topic" else None
    return stored.own or {}, inherited or {}, Thresholds.resolve(stored.topic, stored.namespace)


@transaction.atomic
def set_thresholds(*, scope: SettingScope, changes: Mapping[str, int | None] | None) -> None:
    """Change thresholds by field name. A None value inherits, and None instead of a mapping removes all.

    Raises TopicNotFound, NamespaceNotFound or InvalidParameter.
    """
    stored = overrides.lock(scope, "thresholds")
    before = stored.own or {}
    merged = {} if changes is None else {**before, **changes}
    after = {name: value for name, value in merged.items() if value is not None}

    for name, value in to_json(after).items():
        if value == 0 and name not in MAY_BE_ZERO:
            raise InvalidParameter(parameter=name, value=0, problem="it must be positive, or -1 for off")

    audit.record(f"{stored.level}.thresholds", scope, before=to_json(before), after=to_json(after))
    overrides.write(stored, after or None)
