"""Add peers, replication rules and links, and the replicate permission."""

import django.db.models.deletion
from django.contrib.postgres.fields import ArrayField
from django.db import migrations, models

import scalable.models.credentials


class Migration(migrations.Migration):
    dependencies = [
        ("scalable", "0018_pin_floor"),
    ]

    operations = [
        migrations.CreateModel(
            name="Installation",
            fields=[
                ("id", models.SmallIntegerField(default=1, primary_key=True, serialize=False)),
                ("installation_id", models.CharField(max_length=32)),
                ("lineage_id", models.CharField(max_length=32)),
            ],
        ),
        migrations.CreateModel(
            name="Peer",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("name", models.CharField(max_length=64, unique=True)),
                ("url", models.TextField()),
                ("lineage_id", models.CharField(max_length=32, unique=True)),
                ("token", scalable.models.credentials.CredentialField()),
                ("ca_certificate", models.TextField(blank=True, default="")),
                ("client_certificate", models.TextField(blank=True, default="")),
                ("client_key", scalable.models.credentials.CredentialField()),
                ("updated_at", models.DateTimeField()),
            ],
        ),
        migrations.CreateModel(
            name="ReplicationGap",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("cause", models.CharField(max_length=32)),
                ("messages", models.PositiveBigIntegerField()),
                ("detail", models.TextField()),
                ("first_at", models.DateTimeField()),
                ("last_at", models.DateTimeField()),
            ],
        ),
        migrations.CreateModel(
            name="ReplicationLink",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("paused", models.BooleanField(default=False)),
                ("backlog_quota_bytes", models.PositiveBigIntegerField()),
                ("owner", models.TextField(blank=True, default="")),
                ("lease_token", models.BigIntegerField(default=0)),
                ("lease_expires_at", models.DateTimeField(null=True)),
                ("state", models.CharField(default="waiting", max_length=16)),
                ("reason", models.TextField(blank=True, default="")),
                ("msg_rate", models.FloatField(default=0)),
                ("byte_rate", models.FloatField(default=0)),
                ("replicated_messages", models.PositiveBigIntegerField(default=0)),
                ("backlog_messages", models.PositiveBigIntegerField(default=0)),
                ("backlog_bytes", models.PositiveBigIntegerField(default=0)),
                ("lag_seconds", models.FloatField(default=0)),
                ("measured_at", models.DateTimeField(null=True)),
            ],
        ),
        migrations.CreateModel(
            name="ReplicationRule",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("paused", models.BooleanField(default=False)),
                ("backlog_quota_bytes", models.PositiveBigIntegerField()),
            ],
        ),
        migrations.RemoveConstraint(
            model_name="grant",
            name="grant_actions",
        ),
        migrations.AlterField("grant", "actions", ArrayField(models.CharField(max_length=16))),
        migrations.AddConstraint(
            model_name="grant",
            constraint=models.CheckConstraint(
                condition=models.Q(
                    models.Q(("actions", []), _negated=True),
                    ("actions__contained_by", ["produce", "consume", "lookup", "admin", "replicate"]),
                ),
                name="grant_actions",
            ),
        ),
        migrations.AddConstraint(
            model_name="installation",
            constraint=models.CheckConstraint(condition=models.Q(("id", 1)), name="installation_single_row"),
        ),
        migrations.AddField(
            model_name="replicationlink",
            name="peer",
            field=models.ForeignKey(
                on_delete=django.db.models.deletion.PROTECT, related_name="links", to="scalable.peer"
            ),
        ),
        migrations.AddField(
            model_name="replicationlink",
            name="topic",
            field=models.ForeignKey(
                on_delete=django.db.models.deletion.CASCADE,
                related_name="replication_links",
                to="scalable.topic",
            ),
        ),
        migrations.AddField(
            model_name="replicationgap",
            name="link",
            field=models.ForeignKey(
                on_delete=django.db.models.deletion.CASCADE,
                related_name="gaps",
                to="scalable.replicationlink",
            ),
        ),
        migrations.AddField(
            model_name="replicationrule",
            name="namespace",
            field=models.ForeignKey(
                on_delete=django.db.models.deletion.CASCADE,
                related_name="replication_rules",
                to="scalable.namespace",
            ),
        ),
        migrations.AddField(
            model_name="replicationrule",
            name="peer",
            field=models.ForeignKey(
                on_delete=django.db.models.deletion.PROTECT, related_name="rules", to="scalable.peer"
            ),
        ),
        migrations.AddField(
            model_name="replicationrule",
            name="topic",
            field=models.ForeignKey(
                null=True,
                on_delete=django.db.models.deletion.CASCADE,
                related_name="replication_rules",
                to="scalable.topic",
            ),
        ),
        migrations.AddConstraint(
            model_name="replicationlink",
            constraint=models.UniqueConstraint(fields=("topic", "peer"), name="replication_link_unique"),
        ),
        migrations.AddConstraint(
            model_name="replicationlink",
            constraint=models.CheckConstraint(
                condition=models.Q(("state__in", ["waiting", "replicating", "unreachable", "stopped"])),
                name="replication_link_state",
            ),
        ),
        migrations.AddConstraint(
            model_name="replicationgap",
            constraint=models.UniqueConstraint(fields=("link", "cause"), name="replication_gap_unique"),
        ),
        migrations.AddConstraint(
            model_name="replicationrule",
            constraint=models.UniqueConstraint(
                fields=("namespace", "topic", "peer"), name="replication_rule_unique", nulls_distinct=False
            ),
        ),
    ]
