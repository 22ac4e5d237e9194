"""Replace deferred messages, pins and the attempts per segment by pending messages."""

import django.contrib.postgres.fields
import django.db.models.deletion
from django.db import migrations, models

# A deferred message becomes an ordinary unacknowledged one, which the next reader sets aside again.
UNDRAIN = """
UPDATE scalable_assignment a SET drained = false FROM scalable_subscription s
WHERE s.id = a.subscription_id AND a.drained AND EXISTS (
    SELECT FROM segment_log l JOIN segment_cursor c USING (log_id) JOIN segment_pending p USING (cursor_id)
    WHERE (l.incarnation, l.segment_id, c.subscription, c.hash_start) = (s.topic_id, a.segment_id, s.name, a.hash_start));
SET CONSTRAINTS ALL IMMEDIATE;  -- A table with pending checks cannot be altered.
SET CONSTRAINTS ALL DEFERRED;
"""
FORWARD = """
UPDATE scalable_consumerregistration SET session_id = 'pulsar-v5' WHERE session_id = 'pulsar';
-- The key id of a message that is set aside. Such a range has one offset.
ALTER TABLE segment_pending DROP deferred_hash, ADD key_id bigint,
    ADD CONSTRAINT segment_pending_set_aside CHECK (key_id IS NULL OR end_offset = first_offset + 1);
CREATE INDEX segment_pending_key ON segment_pending (key_id, (cursor_id + 0), first_offset) WHERE key_id IS NOT NULL;
-- The number of those rows, and an offset below which the cursor has no others.
ALTER TABLE segment_position ADD set_aside integer NOT NULL DEFAULT 0, ADD passed bigint NOT NULL DEFAULT 0,
    ADD CONSTRAINT segment_position_set_aside CHECK (set_aside BETWEEN 0 AND ranges AND passed <= frontier);
"""
BACKWARD = """
ALTER TABLE segment_position DROP set_aside, DROP passed;
ALTER TABLE segment_pending DROP key_id, ADD deferred_hash integer;
CREATE INDEX segment_pending_deferred ON segment_pending (cursor_id, due_at, first_offset)
    WHERE deferred_hash IS NOT NULL;
DELETE FROM scalable_segmentsuspects;
"""


class Migration(migrations.Migration):
    dependencies = [("scalable", "0070_consumer_resets")]
    operations = [
        migrations.RemoveField("assignment", "is_pinned"),
        migrations.RemoveField("segmentsuspects", "attempts"),
        migrations.RemoveField("segmentsuspects", "written_at"),
        migrations.RunSQL(UNDRAIN + FORWARD, UNDRAIN + BACKWARD),
        migrations.AddField("consumerregistration", "epoch", models.BigIntegerField(db_default=0)),
        migrations.AddField("consumerregistration", "request_id", models.BigIntegerField(db_default=0)),
        migrations.AddField(
            "subscriptionstats", "pending_messages", models.PositiveIntegerField(default=0, db_default=0)
        ),
        migrations.AddField(
            "subscriptionstats", "blocked_keys", models.PositiveIntegerField(default=0, db_default=0)
        ),
        migrations.AddField(
            "subscriptionstats", "failing_keys", models.PositiveIntegerField(default=0, db_default=0)
        ),
        migrations.CreateModel(
            "PendingKey",
            [
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "subscription_id",
                        "key_id",
                        blank=True,
                        editable=False,
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                (
                    "subscription",
                    models.ForeignKey(
                        db_index=False,
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="pending_keys",
                        to="scalable.subscription",
                    ),
                ),
                ("key_id", models.BigIntegerField()),
                ("key_hash", models.BigIntegerField()),
                ("due_at_ms", models.BigIntegerField()),
                ("holder", models.CharField(max_length=255, null=True)),
                (
                    "held_until",
                    django.contrib.postgres.fields.ArrayField(models.BigIntegerField(), null=True, size=2),
                ),
                ("has_waiting", models.BooleanField()),
                ("is_paused", models.BooleanField()),
                ("is_suspect", models.BooleanField()),
                ("attempt", models.JSONField(null=True)),
            ],
            options={
                "indexes": [
                    models.Index(
                        fields=["subscription", "due_at_ms"],
                        condition=models.Q(attempt__isnull=True, has_waiting=True),
                        name="pending_key_due",
                    ),
                    models.Index(
                        fields=["subscription", "due_at_ms"],
                        condition=models.Q(attempt__isnull=False, has_waiting=True),
                        name="pending_key_retry",
                    ),
                    models.Index(
                        fields=["subscription", "key_hash"],
                        condition=models.Q(holder__isnull=False),
                        name="pending_key_held",
                    ),
                ],
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(holder__isnull=False)
                        | models.Q(has_waiting=True, held_until__isnull=True, is_paused=False),
                        name="pending_key_holder",
                    ),
                ],
            },
        ),
    ]
