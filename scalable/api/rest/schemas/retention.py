"""Request and response types for retention and session grace."""

from typing import Annotated, Any, Literal

from msgspec import Meta

from scalable.api.core.parsing import Body
from scalable.services.policies import MAX_SECONDS, InheritedSetting


class RetentionBody(Body):
    """How long to keep messages after every subscription has consumed them. -1 keeps them forever."""

    retention_seconds: Annotated[int, Meta(ge=-1, le=MAX_SECONDS)]


class SessionGraceBody(Body):
    """How long a disconnected consumer keeps its segments."""

    session_grace_seconds: Annotated[float, Meta(ge=0, le=MAX_SECONDS)]


class EffectiveValueBody(Body):
    """The value in effect, in seconds, and the level that sets it."""

    value: float
    source: Literal["topic", "namespace", "default"]


class RetentionSettingBody(Body):
    """The retention set at this level (null if inherited) and the value in effect."""

    retention_seconds: int | None
    effective: EffectiveValueBody


class SessionGraceSettingBody(Body):
    """The session grace set at this level (null if inherited) and the value in effect."""

    session_grace_seconds: float | None
    effective: EffectiveValueBody


def serialize_setting(field: str, setting: InheritedSetting) -> dict[str, Any]:
    effective = {"value": setting.effective.value, "source": setting.effective.source.value}
    return {field: setting.override, "effective": effective}
