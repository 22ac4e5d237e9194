"""Read and change the thresholds of a topic or namespace."""

from collections.abc import Mapping

from django.db import transaction

from scalable.domain.diagnosis.problems import Thresholds
from scalable.domain.names import SettingScope
from scalable.metadata import overrides
from scalable.services import audit
from scalable.services.quotas import to_json


def get_thresholds(*, scope: SettingScope) -> tuple[Mapping[str, int], Mapping[str, int], Thresholds]:
    """Return the scope's own values, those of a topic's namespace, and those in effect.

    Raises TopicNotFound or NamespaceNotFound.
    """
    stored = overrides.read(scope, "thresholds")
    inherited = stored.namespace if stored.level == "topic" else None
    return stored.own or {}, inherited or {}, Thresholds.resolve(stored.topic, stored.namespace)


@transaction.atomic
def set_threshold(*, scope: SettingScope, key: str, value: int | None) -> None:
    """Store a validated threshold. None inherits. Raises TopicNotFound or NamespaceNotFound."""
    stored = overrides.lock(scope, "thresholds")
    before = stored.own or {}
    after = {name: threshold for name, threshold in {**before, key: value}.items() if threshold is not None}

    audit.record(f"{stored.level}.thresholds", scope, before=to_json(before), after=to_json(after))
    overrides.write(stored, after or None)
