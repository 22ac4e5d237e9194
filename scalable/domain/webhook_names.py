"""The names of webhooks, which clients also check."""

import re
from collections.abc import Sequence

from scalable.domain.errors import InvalidName
from scalable.domain.names import validate_part

NAME_PATTERN = "[a-z0-9][a-z0-9_-]{0,39}"


def join_name(owner: Sequence[str], name: str) -> str:
    """Return a webhook's full name, such as `acme/shop/on-call`, or raise InvalidName.

    `owner` has the tenant, or the tenant and namespace, of a team. A superuser's webhook has neither.
    """
    for field, part in zip(("tenant", "namespace"), owner, strict=False):
        validate_part(part, field)
    if not re.fullmatch(NAME_PATTERN, name):
        problem = "it must have up to 40 lowercase letters, digits, hyphens and underscores"
        raise InvalidName(field="webhook", value=name[:100], problem=problem)
    return "/".join([*owner, name])
