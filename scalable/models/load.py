"""Current and historical segment load."""

from django.contrib.postgres.fields import ArrayField
from django.db import models
from django.db.models import F, Q

from scalable.models.topics import Topic


class SegmentLoad(models.Model):
    """A segment's rates, updated only when they change significantly (PIP-483).

    The autoscaler measures how long a load has lasted from `modified_at`. The trend and `node_share`
    change independently of it. `as_of_ms` is the watermark of the report that last wrote the row.
    """

    topic = models.ForeignKey(Topic, on_delete=models.CASCADE)
    segment_id = models.BigIntegerField()
    msg_rate_in = models.FloatField()
    bytes_rate_in = models.FloatField()
    msg_rate_out = models.FloatField()
    bytes_rate_out = models.FloatField()
    modified_at = models.DateTimeField()
    trend_rates = ArrayField(models.FloatField(), null=True)
    trend_slopes = ArrayField(models.FloatField(), null=True)
    node_share = models.FloatField(null=True)
    as_of_ms = models.BigIntegerField(db_default=0)

    class Meta:
        constraints = [models.UniqueConstraint(fields=["topic", "segment_id"], name="segment_load_unique")]

    def __str__(self) -> str:
        return f"Segment {self.segment_id} of topic #{self.topic_id}"


class LoadWatermark(models.Model):
    """A load reporter's watermark. Its reports are complete up to `watermark`.

    `resumed_at` is where the watermark last landed after it had skipped a period, as it does after an outage.
    """

    reporter = models.CharField(max_length=255, primary_key=True)
    watermark = models.DateTimeField()
    updated_at = models.DateTimeField()
    resumed_at = models.DateTimeField(null=True)

    def __str__(self) -> str:
        return self.reporter


class ReporterLease(models.Model):
    """The active load reporter. The table has one row."""

    id = models.SmallIntegerField(primary_key=True)
    holder = models.CharField(max_length=255)
    lease_token = models.BigIntegerField(default=0)
    expires_at = models.DateTimeField()

    def __str__(self) -> str:
        return self.holder


class LoadProgress(models.Model):
    """The last micro-batch of a query of the load pipeline, and its total counts of unusable input."""

    query = models.CharField(max_length=20, primary_key=True)
    query_id = models.CharField(max_length=255)
    batch_id = models.PositiveBigIntegerField()
    duration_ms = models.PositiveBigIntegerField()
    watermark_ms = models.PositiveBigIntegerField(null=True)
    reported_at_ms = models.PositiveBigIntegerField()
    malformed = models.PositiveBigIntegerField()
    late = models.PositiveBigIntegerField()
    future = models.PositiveBigIntegerField()
    missing = models.PositiveBigIntegerField()

    def __str__(self) -> str:
        return self.query


class PendingRollup(models.Model):
    """Topics with new minutes in the ten-minute block at `block_ms`, which the coarser tiers still lack.

    Each report inserts its own row, so that reports never wait for each other.
    """

    block_ms = models.BigIntegerField()
    topic_ids = ArrayField(models.BigIntegerField())
    entries = models.PositiveBigIntegerField()

    def __str__(self) -> str:
        return f"Block at {self.block_ms}"


class LoadRollup(models.Model):
    """Incoming messages per second for each 1/32 of a segment's range, over `span_minutes` from `minute`.

    The other three rates are means for the whole segment.
    """

    topic = models.ForeignKey(Topic, on_delete=models.CASCADE, db_index=False)
    segment_id = models.BigIntegerField()
    minute = models.DateTimeField()
    mean = ArrayField(models.FloatField())
    peak = ArrayField(models.FloatField())
    span_minutes = models.SmallIntegerField(db_default=1)
    observed_ms = models.IntegerField(db_default=60_000)
    bytes_rate_in = models.FloatField(db_default=0.0)
    msg_rate_out = models.FloatField(db_default=0.0)
    bytes_rate_out = models.FloatField(db_default=0.0)

    class Meta:
        constraints = [
            models.UniqueConstraint(
                fields=["topic", "span_minutes", "minute", "segment_id"], name="load_rollup_unique"
            ),
            models.CheckConstraint(condition=Q(span_minutes__in=[1, 10, 60]), name="load_rollup_span"),
            models.CheckConstraint(
                condition=Q(observed_ms__gt=0, observed_ms__lte=F("span_minutes") * 60_000),
                name="load_rollup_observed",
            ),
        ]
        indexes = [models.Index(fields=["span_minutes", "minute"], name="load_rollup_by_age")]

    def __str__(self) -> str:
        return f"Segment {self.segment_id} of topic #{self.topic_id} at {self.minute:%Y-%m-%d %H:%M}"
