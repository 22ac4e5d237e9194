"""Serialize what a change would delete or block."""

from scalable.domain.effects import Effect
from scalable.wire import rest


def serialize_effect(effect: Effect) -> rest.Effect:
    return {
        "kind": effect.kind,
        "topic": str(effect.topic) if effect.topic else None,
        "subscription": effect.subscription,
        "count": effect.count,
        "sizeBytes": effect.size_bytes,
        "precision": effect.precision,
        "harmful": effect.is_harmful,
        "description": effect.description,
    }
