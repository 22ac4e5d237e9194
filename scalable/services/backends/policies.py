"""Set a retention or a quota where it is stored: here, or in Pulsar for an attached namespace or topic."""

from collections.abc import Mapping
from dataclasses import astuple
from typing import Any

from scalable.domain.access import Scope, Subject
from scalable.domain.capabilities import Capability
from scalable.domain.configuration.pulsar_policies import list_pulsar_policies
from scalable.domain.configuration.settings import RETENTION
from scalable.domain.names import SettingScope, is_attached
from scalable.services import capabilities, policies, quotas
from scalable.services.attached.policies import set_policies


def set_retention(scope: SettingScope, seconds: int | None, subject: Subject) -> None:
    """None removes the value. The caller has checked the capability."""
    if is_attached(scope.tenant):
        set_policies(scope, {RETENTION: RETENTION.validate(seconds)}, subject)
    else:
        policies.set_setting(scope=scope, setting=RETENTION, value=seconds)


def set_quota(scope: SettingScope, changes: Mapping[str, Any] | None, subject: Subject) -> None:
    """Change some fields of a quota, or with None remove them all. The caller has checked the capability."""
    if not is_attached(scope.tenant):
        quotas.set_quota(scope=scope, changes=changes, subject=subject)
        return

    settings_by_key = {setting.key: setting for setting in list_pulsar_policies(scope) if setting.key}
    if changes is None:
        changes = dict.fromkeys(settings_by_key)
    if not changes.keys() <= settings_by_key.keys():
        capabilities.require(Capability.SETTINGS, Scope(*astuple(scope)))

    values = {
        setting: setting.validate(changes[key]) for key, setting in settings_by_key.items() if key in changes
    }
    set_policies(scope, values, subject)
