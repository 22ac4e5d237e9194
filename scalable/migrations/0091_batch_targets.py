"""Record the subscription that a redriven batch is for."""

from django.db import migrations

CREATE = """
-- The batches [first_offset, end_offset) that are only for one subscription.
CREATE TABLE segment_target (
    log_id       bigint NOT NULL,
    first_offset bigint NOT NULL,
    end_offset   bigint NOT NULL CHECK (first_offset < end_offset),
    subscription text NOT NULL,
    CONSTRAINT segment_target_pkey PRIMARY KEY (log_id, end_offset)
);
"""


class Migration(migrations.Migration):
    dependencies = [("scalable", "0090_clock_steps")]

    operations = [migrations.RunSQL(CREATE, "DROP TABLE segment_target")]
