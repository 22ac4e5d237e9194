"""Decode stored batches without holding a database connection (see docs/design/isolation.md)."""

from scalable.storage.pulsar.catalog import release_connection
from scalable.utils.budget import Budget
from scalable.wire.records.header import peek_uncompressed_bytes

SMALL_BYTES = 64 * 1024
"""Decoding a batch up to this size takes less time than getting a connection again."""


class Scan(Budget):
    """The budget of a service that reads batches and decodes them."""

    def charge(self, batch: bytes) -> None:
        """Call this just before decoding. Outside a transaction, it gives the connection back to the pool."""
        super().charge(batch)
        if peek_uncompressed_bytes(batch) > SMALL_BYTES:
            release_connection()
