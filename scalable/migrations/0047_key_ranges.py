"""Turn the cursors of entry buckets into key ranges, and make the other stream subscriptions exclusive."""

from django.db import migrations, models

# A bucket's cursor had a name such as `orders/4000-7fff`. Every range of a divided segment needs an assignment.
CONVERT = """
ALTER TABLE segment_cursor
    ADD hash_start integer NOT NULL DEFAULT 0, ADD hash_end integer NOT NULL DEFAULT 65535,
    ADD CONSTRAINT segment_cursor_hashes CHECK (0 <= hash_start AND hash_start <= hash_end AND hash_end <= 65535),
    DROP CONSTRAINT segment_cursor_key, ADD CONSTRAINT segment_cursor_key UNIQUE (log_id, subscription, hash_start);
UPDATE segment_cursor SET subscription = split_part(subscription, '/', 1),
       hash_start = ('x' || left(right(subscription, 9), 4))::bit(16)::integer,
       hash_end = ('x' || right(subscription, 4))::bit(16)::integer
 WHERE subscription ~ '/[0-9a-f]{4}-[0-9a-f]{4}$';

CREATE TEMPORARY TABLE converted ON COMMIT DROP AS
SELECT r.id, r.segment_id, r.hash_start, r.hash_end, a.owner, a.next_owner,
       coalesce(a.generation, r.id * 1048576) AS generation, coalesce(a.drained, false) AS drained
  FROM (SELECT s.id, l.segment_id, c.hash_start, c.hash_end,
               rank() OVER (PARTITION BY s.id, l.segment_id ORDER BY c.hash_start) - 1 AS bucket
          FROM scalable_subscription s JOIN segment_log l ON l.incarnation = s.topic_id
          JOIN segment_cursor c ON c.log_id = l.log_id AND c.subscription = s.name
         WHERE s.key_shared) AS r
  LEFT JOIN scalable_assignment a ON (a.subscription_id, a.segment_id, a.hash_start) = (r.id, r.segment_id, r.bucket);
DELETE FROM scalable_assignment WHERE subscription_id IN (SELECT id FROM converted);
INSERT INTO scalable_assignment (subscription_id, segment_id, hash_start, hash_end, owner, next_owner, generation, drained)
SELECT * FROM converted;
UPDATE scalable_subscription SET exclusive = true WHERE type = 'STREAM' AND NOT key_shared;
SET CONSTRAINTS ALL IMMEDIATE;
"""
# The old key rejects divided segments, which the earlier schema cannot represent.
REVERT = """
ALTER TABLE segment_cursor DROP hash_start CASCADE, DROP hash_end CASCADE;
ALTER TABLE segment_cursor ADD CONSTRAINT segment_cursor_key UNIQUE (log_id, subscription);
"""


class Migration(migrations.Migration):
    dependencies = [("scalable", "0046_webhooks")]
    operations = [
        # Django cannot rename a part of a composite primary key.
        migrations.RunSQL(
            "ALTER TABLE scalable_assignment RENAME bucket TO hash_start",
            "ALTER TABLE scalable_assignment RENAME hash_start TO bucket",
            state_operations=[
                migrations.AddField("assignment", "hash_start", models.IntegerField(default=0)),
                migrations.AlterField(
                    "assignment",
                    "pk",
                    models.CompositePrimaryKey(
                        "subscription_id",
                        "segment_id",
                        "hash_start",
                        blank=True,
                        editable=False,
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                migrations.RemoveField("assignment", "bucket"),
            ],
        ),
        migrations.AddField("assignment", "hash_end", models.IntegerField(db_default=65535)),
        migrations.RemoveField("assignment", "release_deadline"),
        migrations.AddField("subscription", "exclusive", models.BooleanField(default=False)),
        migrations.RunSQL(CONVERT, REVERT),
        migrations.RemoveConstraint("subscription", "subscription_key_shared"),
        migrations.RemoveField("subscription", "key_shared"),
        migrations.AddConstraint(
            "subscription",
            models.CheckConstraint(
                condition=models.Q(exclusive=False) | models.Q(type="STREAM"), name="subscription_exclusive"
            ),
        ),
    ]
