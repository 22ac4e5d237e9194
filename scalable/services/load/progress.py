"""Record the load pipeline's completed micro-batches."""

from django.db import transaction

from scalable.metadata.clock import database_now, milliseconds, to_datetime
from scalable.metadata.load import progress as metadata
from scalable.wire.loads import ReportedProgress


@transaction.atomic
def report_progress(*, batch: ReportedProgress) -> None:
    """Record a micro-batch whose partitions have all been reported. A repeated one is not counted again."""
    metadata.record_batch(batch, now_ms=milliseconds(database_now()))
    if batch.query == "rates" and batch.watermark_ms is not None:
        advance_watermark(reporter=batch.reporter, watermark_ms=batch.watermark_ms)


def advance_watermark(*, reporter: str, watermark_ms: int) -> None:
    """Declare the loads complete up to a time. The watermark never moves backward or into the future."""
    now = database_now()
    metadata.advance_watermark(reporter, watermark=min(to_datetime(watermark_ms), now), at=now)
