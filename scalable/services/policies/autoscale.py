"""Resolve autoscale policies against the server's defaults."""

import hashlib
import json
from collections.abc import Mapping
from typing import Any

from django.conf import settings

from scalable.domain.autoscale import policy as domain
from scalable.domain.autoscale.policy import EffectivePolicy

MALFORMED_POLICY_ERRORS = (TypeError, ValueError, ArithmeticError, AttributeError)
"""The errors that `resolve` can raise for a corrupt stored policy."""


def resolve(
    topic: Mapping[str, Any] | None = None, namespace: Mapping[str, Any] | None = None
) -> EffectivePolicy:
    """Resolve each field from the topic, namespace, profile or server, in that order (PIP-483)."""
    return domain.resolve(topic, namespace, defaults=settings.SCALABLE_POLICY_DEFAULTS)


def settings_key() -> str:
    """Return a fingerprint of the server settings that affect autoscale decisions."""
    values = [settings.SCALABLE_POLICY_DEFAULTS, settings.SCALABLE_ENTRY_BUCKET_MAX_PER_SEGMENT]
    return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()
