"""Create the tables of the Django models."""

import django.contrib.postgres.constraints
import django.contrib.postgres.fields
import django.contrib.postgres.indexes
import django.db.models.deletion
import django.db.models.expressions
import django.db.models.functions.text
from django.contrib.postgres.operations import BtreeGistExtension, TrigramExtension
from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    operations = [
        BtreeGistExtension(),
        TrigramExtension(),
        migrations.CreateModel(
            name="ConsumerRegistration",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("name", models.CharField(max_length=255)),
                ("created_at", models.DateTimeField()),
            ],
        ),
        migrations.CreateModel(
            name="Topic",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("name", models.CharField(max_length=255)),
                ("epoch", models.BigIntegerField()),
                ("revision", models.BigIntegerField(default=1)),
                ("next_segment_id", models.BigIntegerField()),
                ("properties", models.JSONField(default=dict)),
                ("auto_scale_policy", models.JSONField(null=True)),
                ("session_grace_seconds", models.FloatField(null=True)),
                ("retention_seconds", models.BigIntegerField(null=True)),
                ("created_at", models.DateTimeField()),
                ("last_split_at", models.DateTimeField(null=True)),
                ("last_merge_at", models.DateTimeField(null=True)),
                ("last_rebucket_at", models.DateTimeField(null=True)),
                ("next_sweep_at", models.DateTimeField(db_index=True, null=True)),
                ("idle_sweeps", models.PositiveSmallIntegerField(db_default=0)),
                ("active_segments", models.IntegerField(db_default=0)),
                ("sealed_segments", models.IntegerField(db_default=0)),
                ("msg_rate_in", models.FloatField(db_default=0)),
            ],
        ),
        migrations.CreateModel(
            name="LoadWatermark",
            fields=[
                ("reporter", models.CharField(max_length=255, primary_key=True, serialize=False)),
                ("watermark", models.DateTimeField()),
                ("updated_at", models.DateTimeField()),
            ],
        ),
        migrations.CreateModel(
            name="Namespace",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("tenant", models.CharField(max_length=255)),
                ("name", models.CharField(max_length=255)),
                ("auto_scale_policy", models.JSONField(null=True)),
                ("session_grace_seconds", models.FloatField(null=True)),
                ("retention_seconds", models.BigIntegerField(null=True)),
                ("deleting", models.BooleanField(default=False)),
                ("created_at", models.DateTimeField()),
            ],
        ),
        migrations.CreateModel(
            name="Node",
            fields=[
                ("id", models.UUIDField(primary_key=True, serialize=False)),
                ("url", models.CharField(max_length=255)),
                ("started_at", models.DateTimeField()),
                ("heartbeat_at", models.DateTimeField(db_index=True)),
            ],
        ),
        migrations.CreateModel(
            name="Operation",
            fields=[
                ("id", models.UUIDField(primary_key=True, serialize=False)),
                ("kind", models.CharField(max_length=8)),
                ("plan", models.JSONField()),
                ("phase", models.CharField(max_length=20)),
                ("outcome", models.CharField(max_length=9, null=True)),
                ("error", models.JSONField(null=True)),
                ("actor", models.CharField(max_length=255)),
                ("reason", models.CharField(max_length=255)),
                ("epoch", models.BigIntegerField(null=True)),
                ("lease_holder", models.CharField(max_length=255, null=True)),
                ("lease_token", models.BigIntegerField(default=0)),
                ("lease_expires_at", models.DateTimeField(null=True)),
                ("attempts", models.IntegerField(default=0)),
                ("timings", models.JSONField(default=dict)),
                ("created_at", models.DateTimeField()),
                ("finished_at", models.DateTimeField(null=True)),
            ],
        ),
        migrations.CreateModel(
            name="OperationClaim",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("segment_id", models.BigIntegerField()),
            ],
        ),
        migrations.CreateModel(
            name="PrunedSegment",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("segment_id", models.BigIntegerField()),
                ("hash_start", models.IntegerField()),
                ("hash_end", models.IntegerField()),
                (
                    "parent_ids",
                    django.contrib.postgres.fields.ArrayField(
                        base_field=models.BigIntegerField(), default=list, size=None
                    ),
                ),
                (
                    "child_ids",
                    django.contrib.postgres.fields.ArrayField(
                        base_field=models.BigIntegerField(), default=list, size=None
                    ),
                ),
                ("created_epoch", models.BigIntegerField()),
                ("sealed_epoch", models.BigIntegerField()),
                ("created_at", models.DateTimeField()),
                ("sealed_at", models.DateTimeField()),
                ("pruned_at", models.DateTimeField()),
                ("end_offset", models.BigIntegerField()),
            ],
        ),
        migrations.CreateModel(
            name="RetiredCount",
            fields=[
                ("name", models.CharField(max_length=64, primary_key=True, serialize=False)),
                ("count", models.BigIntegerField()),
            ],
        ),
        migrations.CreateModel(
            name="Segment",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("segment_id", models.BigIntegerField()),
                ("hash_start", models.IntegerField()),
                ("hash_end", models.IntegerField()),
                (
                    "state",
                    models.CharField(choices=[("ACTIVE", "ACTIVE"), ("SEALED", "SEALED")], max_length=6),
                ),
                (
                    "parent_ids",
                    django.contrib.postgres.fields.ArrayField(
                        base_field=models.BigIntegerField(), default=list, size=None
                    ),
                ),
                (
                    "child_ids",
                    django.contrib.postgres.fields.ArrayField(
                        base_field=models.BigIntegerField(), default=list, size=None
                    ),
                ),
                (
                    "entry_bucket_splits",
                    django.contrib.postgres.fields.ArrayField(
                        base_field=models.IntegerField(), default=list, size=None
                    ),
                ),
                ("created_epoch", models.BigIntegerField()),
                ("sealed_epoch", models.BigIntegerField(default=0)),
                ("created_at", models.DateTimeField()),
                ("sealed_at", models.DateTimeField(null=True)),
            ],
        ),
        migrations.CreateModel(
            name="SegmentLoad",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("segment_id", models.BigIntegerField()),
                ("msg_rate_in", models.FloatField()),
                ("bytes_rate_in", models.FloatField()),
                ("msg_rate_out", models.FloatField()),
                ("bytes_rate_out", models.FloatField()),
                ("modified_at", models.DateTimeField()),
            ],
        ),
        migrations.CreateModel(
            name="ServiceToken",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("token_id", models.CharField(max_length=64, unique=True)),
                ("role", models.CharField(max_length=255)),
                ("created_by", models.CharField(max_length=255)),
                ("created_at", models.DateTimeField()),
                ("expires_at", models.DateTimeField(null=True)),
                ("revoked_at", models.DateTimeField(null=True)),
            ],
        ),
        migrations.CreateModel(
            name="SparkJob",
            fields=[
                ("id", models.UUIDField(primary_key=True, serialize=False)),
                ("kind", models.CharField(max_length=32)),
                ("state", models.CharField(max_length=16)),
                ("options", models.JSONField()),
                ("actor", models.CharField(max_length=300)),
                ("created_at", models.DateTimeField()),
                ("started_at", models.DateTimeField(null=True)),
                ("ended_at", models.DateTimeField(null=True)),
                ("seen_at", models.DateTimeField(null=True)),
                ("runner", models.CharField(blank=True, default="", max_length=300)),
                ("attempts", models.PositiveSmallIntegerField(default=0)),
                ("cancel_requested", models.BooleanField(default=False)),
                ("stages_done", models.PositiveIntegerField(default=0)),
                ("stages_total", models.PositiveIntegerField(default=0)),
                ("tasks_done", models.PositiveIntegerField(default=0)),
                ("tasks_total", models.PositiveIntegerField(default=0)),
                ("result", models.JSONField(null=True)),
                ("error", models.TextField(blank=True, default="")),
            ],
        ),
        migrations.CreateModel(
            name="Subscription",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("name", models.CharField(max_length=255)),
                (
                    "type",
                    models.CharField(
                        choices=[("STREAM", "STREAM"), ("QUEUE", "QUEUE"), ("CHECKPOINT", "CHECKPOINT")],
                        max_length=10,
                    ),
                ),
                ("key_shared", models.BooleanField(default=False)),
                ("holds_pruning", models.BooleanField(default=True)),
                ("restored_generation", models.BigIntegerField(default=0)),
                ("assignment_generation", models.BigIntegerField(default=0)),
                ("created_at", models.DateTimeField()),
            ],
        ),
        migrations.CreateModel(
            name="Tenant",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("name", models.CharField(max_length=255, unique=True)),
                (
                    "admin_roles",
                    django.contrib.postgres.fields.ArrayField(
                        base_field=models.CharField(max_length=255), default=list, size=None
                    ),
                ),
                ("created_at", models.DateTimeField()),
            ],
        ),
        migrations.CreateModel(
            name="AccessStamp",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("stamp", models.UUIDField()),
            ],
            options={
                "constraints": [
                    models.CheckConstraint(condition=models.Q(("id", 1)), name="access_stamp_singleton")
                ],
            },
        ),
        migrations.CreateModel(
            name="AuditEvent",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("at", models.DateTimeField()),
                ("actor", models.CharField(max_length=300)),
                ("action", models.CharField(max_length=64)),
                ("target", models.CharField(max_length=1024)),
                ("before", models.JSONField(null=True)),
                ("after", models.JSONField(null=True)),
                ("request_id", models.CharField(blank=True, default="", max_length=64)),
                ("outcome", models.CharField(max_length=64)),
            ],
            options={
                "indexes": [
                    models.Index(fields=["at"], name="audit_by_time"),
                    models.Index(fields=["target", "-id"], name="audit_by_target"),
                    models.Index(fields=["actor", "-id"], name="audit_by_actor"),
                    models.Index(fields=["action", "-id"], name="audit_by_action"),
                    models.Index(fields=["outcome", "-id"], name="audit_by_outcome"),
                ],
            },
        ),
        migrations.CreateModel(
            name="ControllerLease",
            fields=[
                (
                    "topic",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.CASCADE,
                        primary_key=True,
                        related_name="lease",
                        serialize=False,
                        to="scalable.topic",
                    ),
                ),
                ("term", models.BigIntegerField(default=0)),
                ("acquired_at", models.DateTimeField(null=True)),
            ],
        ),
        migrations.CreateModel(
            name="Evaluation",
            fields=[
                (
                    "topic",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.CASCADE,
                        primary_key=True,
                        related_name="evaluation",
                        serialize=False,
                        to="scalable.topic",
                    ),
                ),
                ("due_at", models.DateTimeField(db_index=True)),
                ("not_before", models.DateTimeField()),
                ("input_version", models.BigIntegerField(db_default=1)),
                ("evaluated_at", models.DateTimeField(null=True)),
                ("failures", models.IntegerField(db_default=0)),
                ("decision_key", models.TextField(null=True)),
                ("load_known", models.BooleanField(null=True)),
                ("stale_after_seconds", models.FloatField(db_default=0)),
                ("uses_rollups", models.BooleanField(db_default=False)),
                ("settings_key", models.CharField(max_length=64, null=True)),
                ("is_split_capped", models.BooleanField(db_default=False)),
                ("is_merge_capped", models.BooleanField(db_default=False)),
                ("auto_splits", models.BigIntegerField(db_default=0)),
                ("auto_merges", models.BigIntegerField(db_default=0)),
                ("auto_rebuckets", models.BigIntegerField(db_default=0)),
                ("splits_capped", models.BigIntegerField(db_default=0)),
                ("merges_capped", models.BigIntegerField(db_default=0)),
                ("flaps", models.BigIntegerField(db_default=0)),
                ("last_flap_at", models.DateTimeField(null=True)),
            ],
        ),
        migrations.CreateModel(
            name="Decision",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("at", models.DateTimeField()),
                ("action", models.CharField(max_length=8, null=True)),
                ("rule", models.CharField(max_length=64)),
                (
                    "segment_ids",
                    django.contrib.postgres.fields.ArrayField(
                        base_field=models.BigIntegerField(), default=list, size=None
                    ),
                ),
                ("explanation", models.JSONField()),
                (
                    "topic",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="decisions",
                        to="scalable.topic",
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            name="Grant",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("tenant", models.CharField(max_length=255)),
                ("namespace", models.CharField(blank=True, default="", max_length=255)),
                ("topic", models.CharField(blank=True, default="", max_length=255)),
                ("role", models.CharField(max_length=255)),
                (
                    "actions",
                    django.contrib.postgres.fields.ArrayField(
                        base_field=models.CharField(max_length=8), size=None
                    ),
                ),
                ("created_at", models.DateTimeField()),
            ],
            options={
                "indexes": [models.Index(fields=["tenant", "namespace"], name="grant_by_scope")],
                "constraints": [
                    models.UniqueConstraint(
                        models.F("tenant"),
                        django.db.models.functions.text.MD5(
                            django.db.models.functions.text.Concat(
                                "namespace", models.Value("/"), "topic", models.Value("/"), "role"
                            )
                        ),
                        name="grant_unique",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(("actions", []), _negated=True),
                            ("actions__contained_by", ["produce", "consume", "lookup", "admin"]),
                        ),
                        name="grant_actions",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(("tenant", ""), _negated=True),
                            models.Q(("role", ""), _negated=True),
                            models.Q(
                                ("topic", ""), models.Q(("namespace", ""), _negated=True), _connector="OR"
                            ),
                        ),
                        name="grant_scope",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(("tenant", "system"), _negated=True), name="grant_never_in_system"
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="IdempotentRequest",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("role", models.CharField(max_length=255)),
                ("key", models.CharField(max_length=255)),
                ("fingerprint", models.CharField(max_length=64)),
                ("status", models.IntegerField(null=True)),
                ("is_done", models.BooleanField(db_default=False)),
                ("body", models.TextField(default="")),
                ("headers", models.JSONField(default=dict)),
                ("expires_at", models.DateTimeField(db_index=True)),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("role", "key"), name="idempotent_request_unique"),
                    models.CheckConstraint(
                        condition=models.Q(
                            ("status", None),
                            models.Q(("status__gte", 200), ("status__lt", 500)),
                            _connector="OR",
                        ),
                        name="idempotent_request_status",
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="LoadRollup",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("segment_id", models.BigIntegerField()),
                ("minute", models.DateTimeField()),
                (
                    "mean",
                    django.contrib.postgres.fields.ArrayField(base_field=models.FloatField(), size=None),
                ),
                (
                    "peak",
                    django.contrib.postgres.fields.ArrayField(base_field=models.FloatField(), size=None),
                ),
                ("span_minutes", models.SmallIntegerField(db_default=1)),
                ("observed_ms", models.IntegerField(db_default=60000)),
                (
                    "topic",
                    models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, to="scalable.topic"),
                ),
            ],
        ),
        migrations.AddField(
            model_name="topic",
            name="namespace",
            field=models.ForeignKey(
                on_delete=django.db.models.deletion.PROTECT, related_name="topics", to="scalable.namespace"
            ),
        ),
        migrations.AddConstraint(
            model_name="namespace",
            constraint=models.UniqueConstraint(fields=("tenant", "name"), name="namespace_unique"),
        ),
        migrations.AddConstraint(
            model_name="namespace",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    ("session_grace_seconds", None), ("session_grace_seconds__gte", 0), _connector="OR"
                ),
                name="namespace_session_grace",
            ),
        ),
        migrations.AddConstraint(
            model_name="namespace",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    ("retention_seconds", None), ("retention_seconds__gte", -1), _connector="OR"
                ),
                name="namespace_retention",
            ),
        ),
        migrations.AddField(
            model_name="operation",
            name="topic",
            field=models.ForeignKey(
                on_delete=django.db.models.deletion.CASCADE, related_name="operations", to="scalable.topic"
            ),
        ),
        migrations.AddField(
            model_name="decision",
            name="operation",
            field=models.ForeignKey(
                null=True, on_delete=django.db.models.deletion.SET_NULL, to="scalable.operation"
            ),
        ),
        migrations.AddField(
            model_name="operationclaim",
            name="operation",
            field=models.ForeignKey(
                on_delete=django.db.models.deletion.CASCADE, related_name="claims", to="scalable.operation"
            ),
        ),
        migrations.AddField(
            model_name="operationclaim",
            name="topic",
            field=models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, to="scalable.topic"),
        ),
        migrations.AddField(
            model_name="prunedsegment",
            name="topic",
            field=models.ForeignKey(
                on_delete=django.db.models.deletion.CASCADE,
                related_name="pruned_segments",
                to="scalable.topic",
            ),
        ),
        migrations.AddField(
            model_name="segment",
            name="topic",
            field=models.ForeignKey(
                on_delete=django.db.models.deletion.CASCADE, related_name="segments", to="scalable.topic"
            ),
        ),
        migrations.AddField(
            model_name="segmentload",
            name="topic",
            field=models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, to="scalable.topic"),
        ),
        migrations.AddIndex(
            model_name="servicetoken",
            index=models.Index(
                condition=models.Q(("revoked_at__isnull", False)), fields=["token_id"], name="revoked_tokens"
            ),
        ),
        migrations.AddConstraint(
            model_name="servicetoken",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    models.Q(("token_id", ""), _negated=True), models.Q(("role", ""), _negated=True)
                ),
                name="service_token_named",
            ),
        ),
        migrations.AddConstraint(
            model_name="servicetoken",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    ("revoked_at", None), ("revoked_at__gte", models.F("created_at")), _connector="OR"
                ),
                name="service_token_revoked",
            ),
        ),
        migrations.AddIndex(
            model_name="sparkjob",
            index=models.Index(fields=["-created_at", "id"], name="job_by_time"),
        ),
        migrations.AddConstraint(
            model_name="sparkjob",
            constraint=models.CheckConstraint(
                condition=models.Q(("kind__in", ["daily_report", "compact", "policy_replay"])),
                name="job_kind",
            ),
        ),
        migrations.AddConstraint(
            model_name="sparkjob",
            constraint=models.CheckConstraint(
                condition=models.Q(("state__in", ["QUEUED", "RUNNING", "SUCCEEDED", "FAILED", "CANCELLED"])),
                name="job_state",
            ),
        ),
        migrations.AddConstraint(
            model_name="sparkjob",
            constraint=models.UniqueConstraint(
                condition=models.Q(("state__in", ["QUEUED", "RUNNING"])),
                fields=("kind",),
                name="job_one_unfinished_per_kind",
            ),
        ),
        migrations.AddConstraint(
            model_name="sparkjob",
            constraint=models.UniqueConstraint(
                condition=models.Q(("state", "RUNNING")), fields=("state",), name="job_one_running"
            ),
        ),
        migrations.AddConstraint(
            model_name="sparkjob",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    models.Q(("ended_at", None), ("state__in", ["QUEUED", "RUNNING"])),
                    models.Q(
                        models.Q(("state__in", ["QUEUED", "RUNNING"]), _negated=True),
                        ("ended_at__isnull", False),
                    ),
                    _connector="OR",
                ),
                name="job_finished_has_end_time",
            ),
        ),
        migrations.AddConstraint(
            model_name="sparkjob",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    models.Q(("state", "RUNNING"), _negated=True),
                    models.Q(models.Q(("runner", ""), _negated=True), ("seen_at__isnull", False)),
                    _connector="OR",
                ),
                name="job_running_has_runner",
            ),
        ),
        migrations.AddConstraint(
            model_name="sparkjob",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    ("stages_done__lte", models.F("stages_total")),
                    ("tasks_done__lte", models.F("tasks_total")),
                ),
                name="job_counts",
            ),
        ),
        migrations.AddField(
            model_name="subscription",
            name="topic",
            field=models.ForeignKey(
                on_delete=django.db.models.deletion.CASCADE, related_name="subscriptions", to="scalable.topic"
            ),
        ),
        migrations.AddField(
            model_name="consumerregistration",
            name="subscription",
            field=models.ForeignKey(
                on_delete=django.db.models.deletion.CASCADE,
                related_name="consumers",
                to="scalable.subscription",
            ),
        ),
        migrations.CreateModel(
            name="Assignment",
            fields=[
                (
                    "pk",
                    models.CompositePrimaryKey(
                        "subscription_id",
                        "segment_id",
                        "bucket",
                        blank=True,
                        editable=False,
                        primary_key=True,
                        serialize=False,
                    ),
                ),
                (
                    "subscription",
                    models.ForeignKey(
                        on_delete=django.db.models.deletion.CASCADE,
                        related_name="assignments",
                        to="scalable.subscription",
                    ),
                ),
                ("segment_id", models.BigIntegerField()),
                ("bucket", models.IntegerField(default=0)),
                ("owner", models.CharField(max_length=255, null=True)),
                ("next_owner", models.CharField(max_length=255, null=True)),
                ("generation", models.BigIntegerField(default=0)),
                ("release_deadline", models.DateTimeField(null=True)),
                ("drained", models.BooleanField(default=False)),
                ("position", models.BigIntegerField(null=True)),
            ],
        ),
        migrations.AddConstraint(
            model_name="tenant",
            constraint=models.CheckConstraint(
                condition=models.Q(("name", ""), _negated=True), name="tenant_named"
            ),
        ),
        migrations.AddConstraint(
            model_name="tenant",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    models.Q(("name", "system"), _negated=True), ("admin_roles", []), _connector="OR"
                ),
                name="tenant_system_has_no_admins",
            ),
        ),
        migrations.AddField(
            model_name="controllerlease",
            name="node",
            field=models.ForeignKey(
                null=True, on_delete=django.db.models.deletion.SET_NULL, to="scalable.node"
            ),
        ),
        migrations.AddIndex(
            model_name="evaluation",
            index=models.Index(
                condition=models.Q(("load_known", True)),
                fields=["stale_after_seconds"],
                name="evaluation_load_known",
            ),
        ),
        migrations.AddIndex(
            model_name="evaluation",
            index=models.Index(
                condition=models.Q(("load_known", False)),
                fields=["stale_after_seconds"],
                name="evaluation_load_unknown",
            ),
        ),
        migrations.AddIndex(
            model_name="evaluation",
            index=models.Index(fields=["settings_key"], name="evaluation_by_settings"),
        ),
        migrations.AddIndex(
            model_name="loadrollup",
            index=models.Index(fields=["span_minutes", "minute"], name="load_rollup_by_age"),
        ),
        migrations.AddConstraint(
            model_name="loadrollup",
            constraint=models.UniqueConstraint(
                fields=("topic", "span_minutes", "minute", "segment_id"), name="load_rollup_unique"
            ),
        ),
        migrations.AddConstraint(
            model_name="loadrollup",
            constraint=models.CheckConstraint(
                condition=models.Q(("span_minutes__in", [1, 10, 60])), name="load_rollup_span"
            ),
        ),
        migrations.AddConstraint(
            model_name="loadrollup",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    ("observed_ms__gt", 0),
                    (
                        "observed_ms__lte",
                        django.db.models.expressions.CombinedExpression(
                            models.F("span_minutes"), "*", models.Value(60000)
                        ),
                    ),
                ),
                name="load_rollup_observed",
            ),
        ),
        migrations.AddIndex(
            model_name="topic",
            index=django.contrib.postgres.indexes.GinIndex(
                fields=["properties"], name="topic_properties", opclasses=["jsonb_path_ops"]
            ),
        ),
        migrations.AddIndex(
            model_name="topic",
            index=django.contrib.postgres.indexes.GinIndex(
                django.contrib.postgres.indexes.OpClass(
                    django.db.models.functions.text.Upper("name"), name="gin_trgm_ops"
                ),
                name="topic_name_trigrams",
            ),
        ),
        migrations.AddIndex(
            model_name="topic",
            index=models.Index(fields=["namespace", "created_at", "name"], name="topic_by_creation"),
        ),
        migrations.AddIndex(
            model_name="topic",
            index=models.Index(fields=["namespace", "active_segments", "name"], name="topic_by_segments"),
        ),
        migrations.AddIndex(
            model_name="topic",
            index=models.Index(fields=["namespace", "msg_rate_in", "name"], name="topic_by_rate"),
        ),
        migrations.AddConstraint(
            model_name="topic",
            constraint=models.UniqueConstraint(fields=("namespace", "name"), name="topic_unique"),
        ),
        migrations.AddConstraint(
            model_name="topic",
            constraint=models.CheckConstraint(
                condition=models.Q(("epoch__gte", 0), ("next_segment_id__gte", 1)), name="topic_counters"
            ),
        ),
        migrations.AddConstraint(
            model_name="topic",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    ("session_grace_seconds", None), ("session_grace_seconds__gte", 0), _connector="OR"
                ),
                name="topic_session_grace",
            ),
        ),
        migrations.AddConstraint(
            model_name="topic",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    ("retention_seconds", None), ("retention_seconds__gte", -1), _connector="OR"
                ),
                name="topic_retention",
            ),
        ),
        migrations.AddIndex(
            model_name="operation",
            index=models.Index(fields=["topic", "-created_at"], name="operation_by_topic"),
        ),
        migrations.AddIndex(
            model_name="operation",
            index=models.Index(
                condition=models.Q(("outcome", None)),
                fields=["lease_expires_at"],
                name="operation_unfinished",
            ),
        ),
        migrations.AddIndex(
            model_name="operation",
            index=models.Index(
                condition=models.Q(("outcome", None)), fields=["topic"], name="operation_unfinished_by_topic"
            ),
        ),
        migrations.AddIndex(
            model_name="operation",
            index=models.Index(
                condition=models.Q(("outcome__in", ["FAILED", "ABORTED"])),
                fields=["topic", "finished_at"],
                name="operation_failed_by_topic",
            ),
        ),
        migrations.AddIndex(
            model_name="decision",
            index=models.Index(fields=["topic", "-at"], name="decision_by_topic"),
        ),
        migrations.AddConstraint(
            model_name="operationclaim",
            constraint=models.UniqueConstraint(fields=("topic", "segment_id"), name="operation_claim_unique"),
        ),
        migrations.AddConstraint(
            model_name="prunedsegment",
            constraint=models.UniqueConstraint(fields=("topic", "segment_id"), name="pruned_segment_unique"),
        ),
        migrations.AddConstraint(
            model_name="segment",
            constraint=models.UniqueConstraint(fields=("topic", "segment_id"), name="segment_unique"),
        ),
        migrations.AddConstraint(
            model_name="segment",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    ("hash_end__lte", 65535),
                    ("hash_start__gte", 0),
                    ("hash_start__lte", models.F("hash_end")),
                ),
                name="segment_range",
            ),
        ),
        migrations.AddConstraint(
            model_name="segment",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    models.Q(("sealed_at__isnull", True), ("sealed_epoch", 0), ("state", "ACTIVE")),
                    models.Q(("sealed_at__isnull", False), ("sealed_epoch__gt", 0), ("state", "SEALED")),
                    _connector="OR",
                ),
                name="segment_state",
            ),
        ),
        migrations.AddConstraint(
            model_name="segment",
            constraint=django.contrib.postgres.constraints.ExclusionConstraint(
                condition=models.Q(("state", "ACTIVE")),
                expressions=[
                    ("topic", "="),
                    (
                        models.Func(
                            models.F("hash_start"),
                            models.F("hash_end"),
                            models.Value("[]"),
                            function="int4range",
                        ),
                        "&&",
                    ),
                ],
                name="segment_active_ranges_disjoint",
            ),
        ),
        migrations.AddConstraint(
            model_name="segmentload",
            constraint=models.UniqueConstraint(fields=("topic", "segment_id"), name="segment_load_unique"),
        ),
        migrations.AddConstraint(
            model_name="subscription",
            constraint=models.UniqueConstraint(fields=("topic", "name"), name="subscription_unique"),
        ),
        migrations.AddConstraint(
            model_name="subscription",
            constraint=models.CheckConstraint(
                condition=models.Q(("key_shared", False), ("type", "STREAM"), _connector="OR"),
                name="subscription_key_shared",
            ),
        ),
        migrations.AddConstraint(
            model_name="consumerregistration",
            constraint=models.UniqueConstraint(fields=("subscription", "name"), name="consumer_unique"),
        ),
    ]
