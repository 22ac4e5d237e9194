"""Models for load."""

from django.contrib.postgres.fields import ArrayField
from django.db import models
from django.db.models import F, Q

from scalable.models.topics import Topic


class SegmentLoad(models.Model):
    """The last materially different rates of a segment (PIP-483); windows are measured from `modified_at`."""

    topic = models.ForeignKey(Topic, on_delete=models.CASCADE)
    segment_id = models.BigIntegerField()
    msg_rate_in = models.FloatField()
    bytes_rate_in = models.FloatField()
    msg_rate_out = models.FloatField()
    bytes_rate_out = models.FloatField()
    modified_at = models.DateTimeField()

    class Meta:
        constraints = [models.UniqueConstraint(fields=["topic", "segment_id"], name="segment_load_unique")]


class LoadWatermark(models.Model):
    """How far the load pipeline has come: loads are complete up to `watermark`."""

    reporter = models.CharField(max_length=255, primary_key=True)
    watermark = models.DateTimeField()
    updated_at = models.DateTimeField()


class LoadTile(models.Model):
    """Incoming messages per second of a segment, by 1/32 of its range, in the minutes from `minute` on."""

    topic = models.ForeignKey(Topic, on_delete=models.CASCADE)
    segment_id = models.BigIntegerField()
    minute = models.DateTimeField()
    mean = ArrayField(models.FloatField())
    peak = ArrayField(models.FloatField())
    span_minutes = models.SmallIntegerField(db_default=1)
    observed_ms = models.IntegerField(db_default=60_000)

    class Meta:
        constraints = [
            models.UniqueConstraint(
                fields=["topic", "span_minutes", "minute", "segment_id"], name="load_tile_in_its_ring"
            ),
            models.CheckConstraint(condition=Q(span_minutes__in=[1, 10, 60]), name="load_tile_span"),
            models.CheckConstraint(
                condition=Q(observed_ms__gt=0, observed_ms__lte=F("span_minutes") * 60_000),
                name="load_tile_observed",
            ),
        ]
        indexes = [models.Index(fields=["span_minutes", "minute"], name="load_tile_by_age")]
