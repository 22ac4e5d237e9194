"""The PostgreSQL implementation of `ProducerStore`."""

from collections.abc import Sequence

from scalable.domain.producers import DeduplicationExpiry
from scalable.storage.base import ProducerRecord, ProducerStore
from scalable.storage.postgres import queries
from scalable.storage.postgres.base import PostgresBase


class PostgresProducerStore(PostgresBase, ProducerStore):
    def producers(self, *, incarnation: int, limit: int, offset: int = 0) -> Sequence[ProducerRecord]:
        parameters = {"incarnation": incarnation, "limit": limit, "offset": offset}
        return [ProducerRecord(*row) for row in self._execute(queries.PRODUCERS, parameters).fetchall()]

    def last_sequence(self, *, incarnation: int, producer: str, role: str) -> int:
        parameters = {"incarnation": incarnation, "producer": producer, "role": role}
        ((sequence,),) = self._execute(queries.LAST_SEQUENCE, parameters).fetchall()
        return int(sequence)

    def delete_producer(
        self, *, incarnation: int, producer: str, role: str | None, expiry: DeduplicationExpiry | None = None
    ) -> bool:
        parameters = {"incarnation": incarnation, "producer": producer, "role": role, "expiry": expiry}
        return self._execute(queries.DELETE_PRODUCER, parameters).rowcount > 0

    def transfer_producers(self, role: str, *, new_role: str | None) -> None:
        if new_role is not None:
            self._execute(queries.RENAME_PRODUCER_ROLE, {"role": role, "new_role": new_role})
        self._execute(queries.DELETE_PRODUCER_ROLE, {"role": role})

    def expire_producers(self, *, expiry: DeduplicationExpiry, idle_seconds: float, limit: int) -> int:
        parameters = {"expiry": expiry, "idle_seconds": idle_seconds, "limit": limit}
        return self._execute(queries.EXPIRE_PRODUCERS, parameters).rowcount
