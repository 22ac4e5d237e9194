"""Write the JSON of REST responses."""

from collections.abc import Mapping
from typing import Any

import msgspec
from rest_framework.renderers import JSONRenderer

# PostgreSQL returns a sum of integers as a Decimal, which would become a string by default.
_ENCODER = msgspec.json.Encoder(decimal_format="number")


class FastJsonRenderer(JSONRenderer):
    """Encodes with msgspec, which takes a seventh of the time for a page of messages."""

    def render(
        self,
        data: Any,
        accepted_media_type: str | None = None,
        renderer_context: Mapping[str, Any] | None = None,
    ) -> bytes:
        is_indented = "indent" in (accepted_media_type or "")
        if data is not None and not is_indented:
            try:
                return _ENCODER.encode(data)
            except TypeError:  # Only DRF knows some types, such as lazy translations.
                pass
        return bytes(super().render(data, accepted_media_type, renderer_context))
