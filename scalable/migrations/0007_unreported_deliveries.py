"""Distinguish queue deliveries that the application attempted from those that may only have been buffered."""

from django.db import migrations

ADD = """
ALTER TABLE segment_pending
    -- Whether the consumer has reported what became of the latest claim.
    ADD COLUMN reported boolean NOT NULL DEFAULT true,
    -- How many earlier claims ended without a report. They are included in `deliveries`.
    ADD COLUMN unreported integer NOT NULL DEFAULT 0,
    ADD CONSTRAINT segment_pending_unreported CHECK (unreported BETWEEN 0 AND deliveries);
"""
DROP = "ALTER TABLE segment_pending DROP COLUMN reported, DROP COLUMN unreported;"


class Migration(migrations.Migration):
    dependencies = [("scalable", "0006_quotas")]
    operations = [migrations.RunSQL(ADD, DROP)]
