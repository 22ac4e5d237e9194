"""A batch that the server stores but a client cannot decode."""

from django.db import connection

BYTES = {"header": "20", "body": "octet_length(payload) - 1"}
"""SQL expressions for the index of the byte to corrupt."""


def corrupt_batch(incarnation: int, base_offset: int, at: str) -> None:
    """Flip one byte of a stored batch."""
    with connection.cursor() as cursor:
        cursor.execute(
            f"UPDATE segment_batch b SET payload = set_byte(payload, {BYTES[at]}, 255 #"
            f" get_byte(payload, {BYTES[at]})) FROM segment_log l"
            " WHERE l.log_id = b.log_id AND incarnation = %s AND base_offset = %s",
            [incarnation, base_offset],
        )
        assert cursor.rowcount == 1
