"""Delete a row and its dependent rows in one statement. The ORM needs one or two statements per table."""

import functools
from collections.abc import Iterator

from django.db.models import CASCADE, ManyToOneRel, Model

from scalable.utils import prepared


def delete(model: type[Model], key: int) -> None:
    """Delete the row with this `id`, and all rows that refer to it through `on_delete=CASCADE`.

    No signals are sent. If any other reference to a deleted row remains, the commit fails.
    """
    prepared.execute(_build_statement(model), {"key": key})


@functools.cache
def _build_statement(model: type[Model]) -> str:
    steps = (f"step_{number} AS ({each})" for number, each in enumerate(_delete_dependents(model, "%(key)s")))
    return f"WITH {', '.join(steps)} DELETE FROM {model._meta.db_table} WHERE id = %(key)s"


def _delete_dependents(model: type[Model], keys: str) -> Iterator[str]:
    """Yield a DELETE for each dependent table. They share a snapshot, so their order does not matter."""
    for relation in model._meta.get_fields(include_hidden=True):
        if isinstance(relation, ManyToOneRel) and relation.on_delete is CASCADE:
            child = relation.field.model
            rows = f"FROM {child._meta.db_table} WHERE {relation.field.column} = {keys}"
            yield f"DELETE {rows}"
            yield from _delete_dependents(child, f"ANY(ARRAY(SELECT {child._meta.pk.column} {rows}))")
