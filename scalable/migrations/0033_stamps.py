"""Let a topic number its batches in commit order, and a consumer own a whole subscription."""

from django.db import migrations, models

FORWARD = """
ALTER TABLE segment_log ADD stamped boolean NOT NULL DEFAULT false;

-- The newest stamp of each topic that has them. Like segment_position, it is replaced instead of updated.
CREATE TABLE segment_stamp (
    incarnation bigint NOT NULL,
    stamp       timestamptz NOT NULL,
    CONSTRAINT segment_stamp_pkey PRIMARY KEY (incarnation, stamp)
);
"""
BACKWARD = """
DROP TABLE segment_stamp;
ALTER TABLE segment_log DROP stamped;
"""


class Migration(migrations.Migration):
    dependencies = [("scalable", "0032_binary_protocol")]
    operations = [
        migrations.RunSQL(FORWARD, BACKWARD),
        migrations.AddField(
            model_name="consumerregistration",
            name="is_sole",
            field=models.BooleanField(db_default=False, default=False),
        ),
    ]
