"""Leases on rows that have a `lease_token`, such as migrations, replication links and webhooks.

Taking or revoking a lease increments the token, and each of the holder's writes has the token in its WHERE
clause. Expiry only lets another process take the lease, so the holder can write until that happens.
"""

from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from django.db import transaction
from django.db.models import F, Model, QuerySet

from scalable.domain.errors import LeaseLost

M = TypeVar("M", bound=Model)


@dataclass(frozen=True, slots=True)
class Lease(Generic[M]):
    """The right to write one row. Reads and writes raise LeaseLost if the token or the row is gone."""

    model: type[M]
    row_id: int
    token: int

    def read(self) -> M:
        if (row := self._select().first()) is None:
            raise self.lost_error()
        return row

    def update(self, **columns: Any) -> None:
        """Write and lock the row, which also fences the rest of the caller's transaction."""
        if not self._select().update(**columns):
            raise self.lost_error()

    @transaction.atomic
    def delete(self) -> None:
        self.update(lease_token=self.token)  # Django selects the row, and then deletes it by its id alone.
        self._select().delete()

    def lost_error(self) -> LeaseLost:
        return LeaseLost(resource=f"{self.model._meta.verbose_name} {self.row_id}", token=self.token)

    def _select(self) -> QuerySet[M]:
        return self.model._default_manager.filter(pk=self.row_id, lease_token=self.token)


@transaction.atomic(savepoint=False)
def take(model: type[M], row_id: int, **columns: Any) -> Lease[M]:
    """Lock and lease a row, whoever holds it now, and update `columns`."""
    rows = model._default_manager.filter(pk=row_id)
    revoke(rows, **columns)
    return Lease(model, row_id, rows.values_list("lease_token", flat=True).get())


def revoke(rows: QuerySet[M], **columns: Any) -> None:
    """Make the holders of these rows lose their leases, and update `columns`."""
    rows.update(lease_token=F("lease_token") + 1, **columns)
